"""The upgrade from the real 1.14.0 with processes: its commit, its failures, and the return."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, run_cli, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, LoadBalancer, eventually, loadbalancer
from tests.support.hot_restart import hot_restart
from tests.support.load import background_load
from tests.support.releases import BEFORE_2_0, WITH_HEARTBEAT_PORT, WITH_ROUTE_TABLES, Installation
from tests.support.route_project import ADMIN, RouteProject, list_statuses
from tests.support.upgrades import FAIL_BEFORE_SERVING, SwitchedInstallation, kill_before_write

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="a hot restart needs Linux")

DOCS = '[service.docs]\nstatic = "site"\nhost = "docs.test"\n'


class Server(LoadBalancer):
    """A server on which 1.14.0 has deployed a site with a protected route."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.installation = SwitchedInstallation(folder)
        self.config = folder / "server.toml"
        self.config.write_text('backend = "process"\nempty = true\n')
        self._state = folder / "state"

        env = {**self.installation.env, "XDG_STATE_HOME": str(self._state)}
        super().__init__("--config", str(self.config), *options, replicas=None, env=env)
        self.project = RouteProject(self, folder / "shop")

    def deploy_as_earlier(self, number: int) -> None:
        self.project.write(f'{ADMIN}\nenv = ["N={number}"]')
        self.run_earlier("up", "--config", str(self.config.with_name("shop") / "lb.toml"))

    def run_earlier(self, *arguments: str) -> str:
        return self.installation.earlier.run(*arguments, "--url", url_of(self))

    def read_documents(self) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in self._state.glob("loadbalancer/default*.json*")}

    def list_formats(self) -> set[int | None]:
        documents = self.read_documents().items()
        return {json.loads(text).get("format") for name, text in documents if "_before_upgrade" not in name}

    def list_files(self) -> dict[Path, bytes]:
        """Return all that is stored, but for the lock, which each start rewrites."""
        files = (file for file in self._state.rglob("*") if file.is_file() and file.suffix != ".owner")
        return {file: file.read_bytes() for file in files}

    def start_until_exit(self) -> int:
        with suppress(AssertionError):  # It may exit before it serves.
            self.start()
        return self.process.wait(self.wait_timeout)

    def assert_serves(self, release: str, versions: tuple[int, ...] = (1,)) -> None:
        eventually(lambda: list_statuses(self, "/") == {200}, "the site serves")
        self.project.assert_protected()

        assert self.call("GET", "/lb/status").json["message"]["release"].startswith(release)
        listed = self.call("GET", "/lb/services/shop/versions").json["message"]["versions"]
        assert tuple(entry["version"] for entry in listed) == versions

    def upgrade(self) -> None:
        mark = self.mark()
        self.installation.upgrade()
        hot_restart(self)
        self.wait_for(LogCode.STATE_UPGRADED, after=mark)


@pytest.fixture
def lb(tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))  # Commands find the generated token there.
    with Server(tmp_path, *getattr(request, "param", ())) as server:
        if "--workers" in server.options:  # One that is still starting would import from both releases.
            server.wait_for(LogCode.WORKERS_READY)
        server.deploy_as_earlier(1)
        yield server


@pytest.mark.parametrize("lb", [(), ("--workers", "2")], indirect=True, ids=["1 worker", "2 workers"])
def test_a_hot_restart_and_the_return_fail_no_request(lb: Server) -> None:
    def list_ids() -> list[str]:
        return [row["id"] for row in lb.call("GET", "/lb/services/shop/replicas").json["message"]["replicas"]]

    ids = list_ids()
    with (
        background_load(lambda: lb.project.get("/").status) as public,
        background_load(lambda: lb.project.get("/admin/").status) as protected,
    ):
        lb.upgrade()
        lb.assert_serves("2.")
        assert lb.list_formats() == {3}

        assert_succeeds(run_cli(lb, "revert-upgrade", "--yes"))
        lb.installation.downgrade()
        hot_restart(lb)
        lb.assert_serves("1.14.0")

    assert ({*public}, {*protected}) == ({200}, {401})
    assert list_ids() == ids
    assert not any("_before_upgrade" in name for name in lb.read_documents())
    lb.deploy_as_earlier(2)


def test_the_earlier_command_line_returns_with_the_line_that_the_revert_prints(lb: Server) -> None:
    lb.upgrade()
    line = run_cli(lb, "revert-upgrade", "--yes").stdout.partition("hot-restart, run: ")[2]
    token = subprocess.check_output(["sh", "-c", f"{line}printenv LB_ADMIN_TOKEN"], text=True).strip()

    lb.installation.downgrade()
    lb.run_earlier("hot-restart", "--token", token)
    lb.assert_serves("1.14.0")


def test_a_failed_hot_restart_leaves_the_earlier_release_in_charge(lb: Server) -> None:
    lb.installation.upgrade(FAIL_BEFORE_SERVING)
    lb.process.send_signal(signal.SIGUSR2)
    assert "out of luck" in lb.wait_for(LogCode.HOT_RESTART_FAILED)["reason"]

    assert 3 not in lb.list_formats()
    lb.installation.downgrade()
    lb.deploy_as_earlier(2)
    lb.assert_serves("1.14.0", (2, 1))


def test_a_failed_start_leaves_the_state_as_it_was(lb: Server) -> None:
    assert lb.stop() == 0
    documents = lb.read_documents()

    lb.installation.upgrade(FAIL_BEFORE_SERVING)
    assert lb.start_until_exit() == 1
    assert lb.read_documents() == documents

    lb.installation.downgrade()
    lb.start()
    lb.assert_serves("1.14.0")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "write", [4, 5, 1, 2, 3, 6]
)  # The copy, the list and the service have two files each.
def test_the_next_start_completes_an_upgrade_that_was_killed(lb: Server, write: int) -> None:
    assert lb.stop() == 0
    documents = lb.read_documents()

    lb.installation.upgrade(kill_before_write(write))
    assert lb.start_until_exit() == -signal.SIGKILL

    lb.installation.upgrade()
    lb.start()
    lb.assert_serves("2.")
    eventually(lambda: lb.list_formats() == {3}, "every document is upgraded")

    assert_succeeds(run_cli(lb, "revert-upgrade", "--yes"))
    assert lb.stop() == 0
    assert lb.read_documents() == documents


def test_a_change_is_refused_until_setup_has_finished(lb: Server) -> None:
    marker = lb.config.with_name("server.toml.before-setup")
    marker.touch()
    lb.installation.upgrade(
        "from loadbalancer.platform.control import state_upgrade\nstate_upgrade.CHANGE_WAIT_SECONDS = 1"
    )
    hot_restart(lb)

    refused = run_cli(lb, "scale", "2", "--service", "shop")
    assert (refused.returncode, refused.error_code) == (1, ErrorCode.UPGRADE_PENDING)
    assert "`setup` has not finished" in refused.stderr
    assert "the earlier release's format" in run_cli(lb, "status").stderr
    assert 3 not in lb.list_formats()

    marker.unlink()
    assert_succeeds(run_cli(lb, "scale", "2", "--service", "shop"))
    assert lb.list_formats() == {3}


@pytest.mark.parametrize("commit", [BEFORE_2_0, WITH_HEARTBEAT_PORT])
def test_an_earlier_release_neither_serves_nor_changes_the_new_state(
    lb: Server, tmp_path: Path, commit: str
) -> None:
    lb.upgrade()
    assert lb.stop() == 0
    files = lb.list_files()

    lb.installation.downgrade(Installation(commit, tmp_path / "other"))
    mark = lb.mark()
    assert lb.start_until_exit() == 1
    lb.assert_not_logged(LogCode.SERVING, LogCode.REPLICA_UP, after=mark)
    assert "RELEASE 2.0" in lb.records[-1]["event"]
    assert lb.list_files() == files


def test_a_revert_needs_the_services_and_versions_of_the_copy(lb: Server, tmp_path: Path) -> None:
    def get_refusal() -> str:
        result = run_cli(lb, "revert-upgrade", "--yes")
        assert (result.returncode, result.error_code) == (1, ErrorCode.UPGRADE_NOT_REVERTIBLE)
        assert lb.list_formats() == {3}
        return result.stderr

    lb.upgrade()
    assert run_cli(lb, "revert-upgrade").error_code is ErrorCode.CONFIRMATION_REQUIRED

    lb.project.up(f'{ADMIN}\nenv = ["N=2"]')
    assert "loadbalancer rollback 1" in get_refusal()
    lb.project.run("rollback", "1")

    write_files(tmp_path / "docs", {"site/index.html": "docs", "lb.toml": DOCS})
    docs = ("--config", str(tmp_path / "docs/lb.toml"))
    assert_succeeds(run_cli(lb, "up", *docs))
    assert "loadbalancer forget docs" in get_refusal()
    assert_succeeds(run_cli(lb, "down", *docs))
    assert_succeeds(run_cli(lb, "forget", "docs"))

    assert_succeeds(run_cli(lb, "revert-upgrade", "--yes"))
    assert run_cli(lb, "scale", "2", "--service", "shop").error_code is ErrorCode.UPGRADE_PENDING
    assert lb.stop() == 0

    lb.installation.downgrade()
    lb.start()
    lb.assert_serves("1.14.0")


def test_forget_deletes_the_copy_with_its_secrets(lb: Server) -> None:
    lb.upgrade()
    lb.project.run("down")
    assert "shop was removed" in run_cli(lb, "revert-upgrade", "--yes").stderr

    assert_succeeds(run_cli(lb, "forget", "shop"))
    assert not any(b"N=1" in text or b"shop.test" in text for text in lb.read_documents().values())
    assert "there is no copy" in run_cli(lb, "revert-upgrade", "--yes").stderr


@pytest.mark.parametrize("address", ["client port", "socket with a token"])
def test_a_hot_restart_from_an_older_release_is_refused_before_it_lets_go(
    tmp_path: Path, address: str
) -> None:
    installation = SwitchedInstallation(tmp_path, WITH_ROUTE_TABLES)
    lb = LoadBalancer(replicas=1, env=installation.env)
    target = ("--url", url_of(lb))
    if address != "client port":
        lb.add_options("--admin-listen", f"unix:{tmp_path}/admin.sock", "--admin-token", "t" * 32)
        target = ("--url", f"unix:{tmp_path}/admin.sock", "--token", "t" * 32)

    with lb:
        mark = lb.mark()
        installation.upgrade()
        result = loadbalancer("hot-restart", *target)

        assert result.returncode == 1
        assert "1.13.0 is running; restart the load balancer normally" in " ".join(result.stderr.split())
        lb.assert_not_logged(LogCode.DESIRED_STATE_RESTORED, LogCode.REPLICA_UP, after=mark)
        assert lb.call("GET", "/home").status == 200


def test_services_without_a_count_keep_their_three_replicas(lb: Server, tmp_path: Path) -> None:
    def format_table(name: str) -> str:
        command = json.dumps(f"{PYTHON} -S -m http.server $PORT --bind 127.0.0.1")
        keys = (
            'folder = "."\npersist = "data/"\nupdate-order = "stop-first"\nheartbeat-path = "/"\nbake = 0\n'
        )
        return f'[service.{name}]\nhost = "{name}.test"\ncommand = {command}\n{keys}'

    def count_replicas() -> list[int]:
        return [lb.call("GET", f"/lb/services/{name}/rep").json["message"]["N"] for name in ("blog", "wiki")]

    blog = write_files(tmp_path / "blog", {"lb.toml": format_table("blog"), "index.html": "1"})
    lb.run_earlier("up", "--config", str(blog / "lb.toml"))

    wiki = write_files(tmp_path / "wiki", {"index.html": "1"})
    lb.config.write_text(lb.config.read_text() + format_table("wiki").replace('"."', json.dumps(str(wiki))))
    lb.run_earlier("apply", str(lb.config))
    assert count_replicas() == [3, 3]

    lb.upgrade()
    assert count_replicas() == [3, 3]

    write_files(blog, {"index.html": "2"})
    assert_succeeds(run_cli(lb, "up", "--config", str(blog / "lb.toml")))
    assert_succeeds(run_cli(lb, "apply", str(lb.config)))
    assert count_replicas() == [3, 3]
