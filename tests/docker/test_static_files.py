"""Static files that are copied out of an image, on the leader and on a standby."""

import uuid
from collections.abc import Iterator

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.docker.engine import SERVER_IMAGE
from tests.support.docker.standby import run_leader_and_standby
from tests.support.harness import LoadBalancer, eventually, loadbalancer

DOCKERFILE = """
FROM {base}
RUN mkdir /tmp/{name} && echo -n {name} | tee /tmp/{name}/page > /tmp/{name}/{name}.0a1b2c3d.js \\
 && ln -s /etc/passwd /tmp/{name}/outside && ln -s {name} /tmp/site
"""


@pytest.fixture
def site_images(images: None) -> Iterator[list[str]]:
    """Two images, each of which has its own name in its static files."""
    names: list[str] = []
    try:
        for _ in range(2):
            name = f"lbtest-{uuid.uuid4().hex[:8]}"
            docker("build", "--tag", name, "-", stdin=DOCKERFILE.format(base=SERVER_IMAGE, name=name))
            names.append(name)
        yield names
    finally:
        for name in names:
            docker("rmi", "--force", name)


def test_leader_and_standby_serve_the_files_of_the_image(site_images: list[str], fleet: str) -> None:
    def wait_until_served(lb: LoadBalancer, path: str, image: str) -> None:
        eventually(
            lambda: lb.call("GET", f"/static/{path}").body == image.encode(), f"{path} of {image} is served"
        )

    first, second = site_images
    options = ("--image", first, "--static", "/static=/tmp/site", "--asset-path", "/static")
    with run_leader_and_standby(fleet, *options) as (leader, standby):
        for lb in (leader, standby):
            wait_until_served(lb, "page", first)
            assert b"root:" not in lb.call("GET", "/static/outside").body

        failed = loadbalancer("deploy", SERVER_IMAGE, "--url", url_of(leader))
        assert failed.returncode != 0
        assert "/tmp/site" in failed.stderr
        assert_succeeds(
            loadbalancer("deploy", second, "--bake", "0", "--batch", "2", "--url", url_of(leader))
        )
        for lb in (leader, standby):
            wait_until_served(lb, "page", second)
            wait_until_served(lb, f"{first}.0a1b2c3d.js", first)

        leader.kill()
        standby.wait_for(LogCode.LEADERSHIP_ACQUIRED)
        assert standby.call("GET", "/static/page").body == second.encode()
        assert_succeeds(loadbalancer("rollback", "--url", url_of(standby)))
        assert standby.call("GET", "/static/page").body == first.encode()
