"""The column of a Compose project in the matrix of `unit/platform/control/test_consent.py`."""

import json
import tomllib

import pytest

from loadbalancer.api.plan import describe_costs
from tests.support.consent import ALLOW, CASES, ONE
from tests.support.docker.user_project import DOCKERFILE
from tests.support.harness import request


def write_project(project, text):
    """Write the Compose file for the table of `shop` in `text`. Return False if there is none."""
    if (table := tomllib.loads(text)["service"].get("shop")) is None:
        return False

    service = {"build": ".", "command": "store", "ports": ["127.0.0.1:${PORT}:8000"]}
    service["environment"] = table.pop("env", {})
    service["volumes"] = [table.pop("volume")] if "volume" in table else []
    options = {key: value for key, value in table.items() if key not in ("image", "process", "web")}

    model = {"services": {"shop": service}, "volumes": {"rows": {}}}
    project.write("compose.yaml", json.dumps(model | {"x-loadbalancer": options | {"trusted-proxies": []}}))
    return True


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if "Compose" in case.ways])
def test_a_compose_project_needs_consent(project, name):
    case = CASES[name]
    project.write("Dockerfile", DOCKERFILE + "WORKDIR /data\n")
    write_project(project, case.before)
    project.loadbalancer("up")
    for _ in range(10 * case.has_data):  # Each replica gets a row.
        project.add_row()

    def observe():
        """Return the replicas, and whether visitors get the site and its private path."""
        replicas = project.list_replicas("shop")
        return replicas and (replicas, [request(project.port, "GET", path).status for path in ("/", "/b")])

    before = observe()
    command = "up" if write_project(project, case.after) else "down"
    refusal = project.loadbalancer(command, status=1)
    assert f"this would {describe_costs([{'code': 'notice', 'cost': case.cost}])}" in refusal
    assert refusal.count("needs confirmation") == 1
    assert observe() == before

    if name == "a volume":  # The client checks that too, so both must know the key.
        write_project(project, case.after + case.key)
        project.loadbalancer(command)
    else:
        project.loadbalancer(command, "--yes")
    assert observe() != before


@pytest.mark.parametrize("keeps_versions", [True, False])
def test_a_control_is_not_lost_while_the_project_is_down(project, keeps_versions):
    project.write("Dockerfile", DOCKERFILE)
    write_project(project, ONE + ALLOW)
    project.loadbalancer("up")
    if keeps_versions:
        project.compose("down", "--remove-orphans")
    else:
        project.loadbalancer("down")

    write_project(project, ONE)
    assert "opens the whole site" in project.loadbalancer("up", status=1)
    assert not project.compose("ps", "--quiet").strip()
    project.loadbalancer("up", "--yes")
    assert request(project.port, "GET", "/").status == 200


def test_an_unfinished_up_records_its_controls(project):
    project.write("Dockerfile", DOCKERFILE + 'ENTRYPOINT ["false"]\n')
    write_project(project, ONE + ALLOW)
    assert "return to Compose" not in project.loadbalancer("up", status=1)
    project.compose("down", "--remove-orphans")

    write_project(project, ONE)
    assert "opens the whole site" in project.loadbalancer("up", status=1)
