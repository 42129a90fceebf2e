"""What the client tells the load balancers of a Compose project's several web services."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import click
import pytest

from loadbalancer.api.deployments import LastChangeSummary
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands import objections, rollback
from loadbalancer.cli.commands.failed_commands import Failure
from loadbalancer.cli.commands.rollback import _select_last_change
from loadbalancer.cli.compose.steps.shared_change import SharedChange
from loadbalancer.cli.compose.steps.transaction import UpInterruptedError
from loadbalancer.cli.errors import CommandError


class Server:
    """Stands in for the client of one load balancer."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_ready = True
        self.is_serving = True
        self.has_ended = False
        self.failure: str | None = None

    def wait_for_shared_change(self, project: str, id: str) -> bool:
        return self.is_ready

    def decide_shared_change(self, project: str, id: str, failure: str) -> None:
        self.failure = failure

    def follow(self, response: str) -> None:
        if self.failure or not self.is_serving:
            raise CommandError(f"{self.name} has returned")


def change(servers: list[Any], before_commit: Callable[[], object] = lambda: None) -> None:
    shared = SharedChange("shop")

    @contextmanager
    def deploying(server: Any) -> Iterator[None]:
        with shared.taking_part(server.name, server, lambda id: id, server.follow):
            shared.check()
            if server is servers[-1]:
                before_commit()
            yield
        server.has_ended = True

    shared.run(map(deploying, servers))


@pytest.fixture
def servers() -> list[Server]:
    return [Server("api"), Server("admin"), Server("shop")]


def test_all_finish_once_all_are_ready(servers: list[Server]) -> None:
    change(servers)
    assert [server.failure for server in servers] == ["", "", ""]


def test_a_failure_undoes_the_earlier_services_and_spares_the_later_ones(servers: list[Server]) -> None:
    servers[1].is_ready = False
    with pytest.raises(CommandError, match="admin has returned\napi has returned"):
        change(servers)
    assert "admin" in str(servers[0].failure)
    assert servers[2].failure is None


def test_a_service_can_fail_while_it_waits(servers: list[Server]) -> None:
    with pytest.raises(CommandError):
        change(servers, lambda: setattr(servers[0], "is_ready", False))
    assert all("api" in str(server.failure) for server in servers)


def test_an_error_after_the_decision_spares_the_other_services(servers: list[Server]) -> None:
    servers[1].is_serving = False
    with pytest.raises(CommandError, match="admin"):
        change(servers)
    assert [server.has_ended for server in servers] == [True, False, True]


def test_a_lost_decision_does_not_fail_the_later_services(servers: list[Any]) -> None:
    servers[1].decide_shared_change = Mock(side_effect=CommandError("the connection was lost"))
    with pytest.raises(CommandError, match=r"admin.*the connection was lost"):
        change(servers)
    assert [server.failure for server in servers] == ["", None, ""]
    assert [server.has_ended for server in servers] == [True, False, True]


def test_an_interruption_undoes_all(servers: list[Server]) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    with pytest.raises(UpInterruptedError):
        change(servers, interrupt)
    assert all(server.failure for server in servers)


def summarize(id: str | None, started_at: float | None, *, is_deploying: bool = False) -> LastChangeSummary:
    return LastChangeSummary(
        id=id, started_at=started_at, has_failed=False, is_reversible=True, is_deploying=is_deploying
    )


@pytest.mark.parametrize(
    ("api", "admin", "selected"),
    [
        (summarize("a", 1), summarize("a", 2), ["api", "admin"]),
        (summarize("b", 3), summarize("a", 2), ["api"]),
        (summarize(None, 1), summarize(None, 2), ["admin"]),
        (summarize(None, None), summarize("a", 2), ["admin"]),
        (summarize("a", 1, is_deploying=True), summarize("b", 2), ["api"]),
    ],
)
def test_rollback_undoes_the_projects_last_change(
    api: LastChangeSummary, admin: LastChangeSummary, selected: list[str]
) -> None:
    assert list(_select_last_change({"api": api, "admin": admin})) == selected


@pytest.mark.parametrize(
    ("has_sent", "is_deploying", "undone"),
    [(True, True, []), (True, False, ["api", "admin"]), (False, False, [])],
)
def test_rollback_after_a_failed_up_leaves_a_teammates_deployment_alone(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    has_sent: bool,
    is_deploying: bool,
    undone: list[str],
) -> None:
    """The other change began while the failed command ran. It is that command's own only if it has ended, and
    if the command has sent one.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    containers: Any = [
        SimpleNamespace(project="shop", service=name, url=f"docker://shop-{name}")
        for name in ("api", "admin")
    ]
    failure = Failure(services=[], started_at=10 if has_sent else 30, ended_at=30, is_change=True)
    monkeypatch.setattr(objections, "read_record", lambda file: failure)
    monkeypatch.setattr(objections, "is_earlier_on_server", lambda client, server, local: server < local)

    history = {"last_change": summarize("a", 20, is_deploying=is_deploying)}
    history["last_successful_change"] = summarize("b", 5)
    monkeypatch.setattr(AdminClient, "list_versions", lambda _: history)
    monkeypatch.setattr(
        AdminClient,
        "undo_change",
        lambda client, _: {"services": [{"service": client.service, "from_version": 2, "to_version": 1}]},
    )
    together = Mock()
    monkeypatch.setattr(rollback, "_roll_back_together", together)
    monkeypatch.setattr(rollback, "get_compose_load_balancers", lambda: containers)
    monkeypatch.setattr(rollback, "check_serving", Mock())
    clients = {one.service: AdminClient(one.url).for_service(one.service) for one in containers}
    with click.Context(rollback.rollback) as context:
        context.params = {"url": "", "destination": ""}
        rollback._roll_back_web_services(clients, rollback._Choices(False, False, False, False))

    assert [client.service for call in together.call_args_list for client in call.args[1]] == undone
    assert ("rollback 1 --service api" in capsys.readouterr().out) is is_deploying
