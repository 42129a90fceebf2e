"""An earlier release must not serve a protected route to everybody. Release 1.12.0 does not know route
tables, and 1.13.0 does not know all redirects.
"""

from pathlib import Path

import pytest

from tests.support.deployments import assert_succeeds, run_cli, url_of
from tests.support.harness import LoadBalancer, eventually
from tests.support.middleware_rig import ANN_CREDENTIALS
from tests.support.releases import ROOT, WITH_HEARTBEAT_PORT, WITH_ROUTE_TABLES, Installation
from tests.support.route_project import ADMIN, ADMIN_PATHS, RouteProject, list_statuses


class Server(LoadBalancer):
    """A load balancer that can start again as either release."""

    def __init__(self, folder: Path, release: str = WITH_HEARTBEAT_PORT) -> None:
        self.earlier = Installation(release, folder / "release")
        self._installed = folder / "installed"
        self._installed.symlink_to(ROOT)
        env = {**self.earlier.env, "PYTHONPATH": str(self._installed)}
        super().__init__("--backend", "process", "--empty", replicas=None, env=env)

    def restart(self, *, is_earlier: bool) -> None:
        self.stop()
        self._installed.unlink()
        self._installed.symlink_to(self.earlier.env["PYTHONPATH"] if is_earlier else ROOT)
        self.start()

    def run_earlier_cli(self, *arguments: str) -> str:
        return self.earlier.run(*arguments, "--url", url_of(self))


def assert_closed(lb: LoadBalancer) -> None:
    def is_serving() -> bool:
        assert 200 not in list_statuses(lb, ADMIN_PATHS)
        return list_statuses(lb, "/") == {200}

    eventually(is_serving, "the site serves")
    assert list_statuses(lb, ADMIN_PATHS) | list_statuses(lb, ADMIN_PATHS, ANN_CREDENTIALS) == {404}


def assert_upgrade_restores_password(lb: Server, project: RouteProject) -> None:
    def asks_for_password() -> bool:
        statuses = list_statuses(lb, ADMIN_PATHS)
        assert 200 not in statuses
        return statuses == {401} and project.get("/admin/", ANN_CREDENTIALS).status == 200

    lb.restart(is_earlier=False)
    eventually(asks_for_password, "the route has its password again")
    project.assert_protected()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("command", [("deploy", "--env", "A=b"), ("rollback",), ("scale", "2")])
def test_a_downgrade_closes_a_route_until_the_next_upgrade(tmp_path: Path, command: tuple[str, ...]) -> None:
    with Server(tmp_path) as lb:
        project = RouteProject(lb, tmp_path / "shop")
        project.up(ADMIN)
        project.up(f"{ADMIN}\ncompress = true")

        lb.restart(is_earlier=True)
        assert_closed(lb)
        lb.run_earlier_cli(*command, "--service", "shop")
        assert_closed(lb)

        assert_upgrade_restores_password(lb, project)


REDIRECTS = """
route."/admin/" = { basic-auth-file = ".htpasswd", redirect = "/login.html" }
route."/über uns".redirect = "/about"
route."/pricing".redirect = "/#pricing"
route."/help/".redirect = "/help/"
"""


def test_release_1_13_keeps_every_control_beside_the_newer_redirects(tmp_path: Path) -> None:
    def assert_redirects(pricing: str) -> None:
        eventually(lambda: list_statuses(lb, "/") == {200}, "the site serves")
        assert list_statuses(lb, ADMIN_PATHS) == {401}

        targets = ("/admin/", "/%C3%BCber%20uns", "/pricing", "/help")
        locations = [project.get(target, ANN_CREDENTIALS).headers["Location"] for target in targets]
        assert locations == ["/login.html", "/about", pricing, "/help/"]
        assert list_statuses(lb, "/help/") == {404}

    with Server(tmp_path, WITH_ROUTE_TABLES) as lb:
        project = RouteProject(lb, tmp_path / "shop")
        project.up(REDIRECTS)
        assert_redirects("/#pricing")

        lb.restart(is_earlier=True)
        assert_redirects("/")
        lb.run_earlier_cli("deploy", "--env", "A=b", "--service", "shop")
        assert_redirects("/")

        lb.restart(is_earlier=False)
        assert_redirects("/#pricing")


def test_the_earlier_release_restores_a_backup_with_the_route_closed(tmp_path: Path) -> None:
    file = str(tmp_path / "backup.tar")
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as first:
        RouteProject(first, tmp_path / "shop").up(ADMIN)
        assert_succeeds(run_cli(first, "backup", file))

    with Server(tmp_path) as lb:
        lb.restart(is_earlier=True)
        lb.run_earlier_cli("restore", file)
        assert_closed(lb)

        assert_upgrade_restores_password(lb, RouteProject(lb, tmp_path / "shop"))


def test_neither_an_earlier_client_nor_an_earlier_server_deploys_an_open_route(tmp_path: Path) -> None:
    with Server(tmp_path) as lb:
        project = RouteProject(lb, tmp_path / "shop")
        project.write(ADMIN)
        with pytest.raises(AssertionError, match="basic-auth-file"):
            lb.run_earlier_cli("up", "--config", str(tmp_path / "shop/lb.toml"))

        lb.restart(is_earlier=True)
        project.run("up", status=1)
        assert list_statuses(lb, "/") == {404}
