"""A project with only static files, on a server that runs containers."""

from pathlib import Path

import pytest

from tests.support.deployments import assert_succeeds, url_of
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import SERVER_IMAGE
from tests.support.folders import write_files
from tests.support.harness import eventually, loadbalancer
from tests.support.shop_project import describe, get, run_in

pytestmark = pytest.mark.usefixtures("images")


def test_static_site_needs_no_image(fleet: str, tmp_path: Path) -> None:
    table = '[service.shop]\nhost = "shop.test"\nstatic = "dist"\n'
    with DockerBalancer(fleet, replicas=1) as lb:
        for text in ("one", "two", "two"):
            result = run_in(write_files(tmp_path, {"lb.toml": table, "dist/index.html": text}), lb, "up")
            assert_succeeds(result)
            assert get(lb, "/").body == text.encode()
        assert len(describe(lb, "versions")["versions"]) == 2
        assert_succeeds(loadbalancer("rollback", "--service", "shop", "--url", url_of(lb)))
        assert get(lb, "/").body == b"one"
        lb.kill()
        lb.start()
        eventually(lambda: get(lb, "/").body == b"one", "the site is served again")


@pytest.mark.long
def test_service_changes_between_an_image_and_static_files(fleet: str, tmp_path: Path) -> None:
    image = f'image = "{SERVER_IMAGE}"'
    with DockerBalancer(fleet, replicas=1) as lb:
        for code in (image, 'static = "dist"', image):
            table = f'[service.shop]\nhost = "shop.test"\nreplicas = 1\n{code}'
            assert_succeeds(run_in(write_files(tmp_path, {"lb.toml": table, "dist/a": "a"}), lb, "up"))
            assert get(lb, "/home" if code == image else "/a").status == 200
