"""Commands in real images: with a shell, without one, and with an `ENTRYPOINT`."""

import json

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.engine import ID_FORMAT, SERVER_IMAGE, list_containers
from tests.support.harness import LoadBalancer, loadbalancer

pytestmark = pytest.mark.usefixtures("images")


@pytest.fixture
def serve(fleet):
    def serve(lines, command):
        docker("build", "--tag", fleet, "-", stdin=f"FROM {SERVER_IMAGE}\nUSER root\n{lines}\n")
        options = ("--backend", "docker", "--fleet", fleet, "--image", fleet, "--heartbeat-timeout", "20")
        return LoadBalancer(*options, "--command", command, replicas=1)

    yield serve
    docker("rmi", "--force", fleet)


def list_programs(lb, fleet):
    lb.wait_for(LogCode.REPLICA_UP)
    (container,) = list_containers(fleet, ID_FORMAT)
    return docker("top", container, "-o", "pid,comm").split()[3::2]


def test_last_line_replaces_the_shell(serve, fleet):
    with serve("ENTRYPOINT []\nENV SITE=/etc", "cd $SITE\npython -m http.server $PORT") as lb:
        assert "sh" not in list_programs(lb, fleet)
        assert lb.call("GET", "/hostname").status == 200


def test_entry_point_gets_its_arguments_in_an_image_without_a_shell(serve, fleet):
    lines = f"RUN rm /bin/sh\nENTRYPOINT {json.dumps(['python', '-m', 'http.server'])}"
    with serve(lines, "$PORT \\\n  --bind 0.0.0.0\n  --directory=/etc") as lb:
        lb.wait_for(LogCode.REPLICA_UP)

        url = f"http://127.0.0.1:{lb.port}"
        result = loadbalancer("deploy", "--command", "$PORT --directory $s3cret", "--url", url)
        assert result.returncode != 0
        assert ("entry point, python," in result.stderr, "s3cret" in result.stderr) == (True, False)
        assert lb.call("GET", "/hostname").status == 200
