"""No access control is lost if an upgrade meets a change that release 1.2.0 has not finished."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import url_of
from tests.support.harness import PYTHON, LoadBalancer, eventually, request
from tests.support.hot_restart import hot_restart
from tests.support.middleware_rig import ANN_CREDENTIALS
from tests.support.releases import WITH_BACKUPS, Installation
from tests.support.shop_project import describe
from tests.support.sites import ProjectSite
from tests.support.whole_changes import PAGE, PRIVATE, PUBLIC, assert_public, make_version

WITHOUT_PASSWORD = {key: value for key, value in PRIVATE.items() if key != "basic-auth"}


class EarlierServer:
    """A server of release 1.2.0, whose one project has the version `private`."""

    def __init__(self, folder: Path) -> None:
        self.installation = Installation(WITH_BACKUPS, folder / "release")
        env = {**self.installation.env, "XDG_STATE_HOME": str(folder / "state")}
        self.lb = LoadBalancer("--backend", "process", "--empty", replicas=None, env=env)
        self.site = ProjectSite(self.lb, folder / "shop", PYTHON)
        self.target = ("--config", str(folder / "shop/lb.toml"), "--url", url_of(self.lb))

    def upgrade(self, how: str) -> None:
        if how == "hot restart":
            self.installation.upgrade()
            hot_restart(self.lb)
            return

        self.lb.stop()
        self.installation.upgrade()
        mark = self.lb.mark()
        self.lb.start()
        self.lb.wait_for(LogCode.REPLICA_UP, after=mark)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EarlierServer]:
    server = EarlierServer(tmp_path)
    with server.lb:
        server.site.up(make_version("private", PRIVATE))
        yield server


@pytest.mark.skipif(sys.platform != "linux", reason="a hot restart needs Linux")
@pytest.mark.parametrize("how", ["restart", "hot restart"])
def test_controls_of_a_failed_change_stay_until_the_next_change(server: EarlierServer, how: str) -> None:
    def get_statuses() -> tuple[int, int]:
        headers = {"Host": "shop.test", **ANN_CREDENTIALS}
        return site.get(PAGE).status, request(site.port, "GET", "/api/admin", None, headers).status

    # That release enforces the old password together with the new private path.
    site = server.site
    site.up(make_version("broken", {**WITHOUT_PASSWORD, "private": ["/api/admin"]}), status=1)
    statuses = get_statuses()
    assert 200 not in statuses

    server.upgrade(how)
    assert get_statuses() == statuses
    assert site.get(PAGE, ANN_CREDENTIALS).body == b"private"

    site.up(make_version("public", PUBLIC))
    assert_public(site)


def test_old_code_keeps_its_password_if_the_deployment_is_aborted(server: EarlierServer) -> None:
    site = server.site
    site.write(make_version("private", {**WITHOUT_PASSWORD, "bake": 600}, OTHER="1"))
    command = [sys.executable, "-m", "loadbalancer", "up", *server.target]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as client:
        try:
            eventually(lambda: describe(server.lb, "deploy")["state"] == "baking", "the version bakes")
        finally:
            client.kill()

    # A hot restart would wait for the end of the deployment.
    server.upgrade("restart")
    site.run("rollback")
    assert {replica["version"] for replica in describe(server.lb, "replicas")["replicas"]} == {1}
    assert (site.get(PAGE).status, site.get(PAGE, ANN_CREDENTIALS).body) == (401, b"private")
