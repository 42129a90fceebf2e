"""Whether visitors get past the proxy of a Compose project, with a scripted Docker Engine."""

import json

import pytest

from loadbalancer.cli.client.containers import build_container_url
from loadbalancer.cli.compose.reading.choices import Choices
from loadbalancer.cli.follow import proxies

NETWORKS = {"Networks": {"shop_default": {"IPAddress": "172.18.0.2"}}}


@pytest.mark.parametrize(
    ("states", "is_dead"),
    [
        (["running", "listening"], False),
        (["running", "exited"], True),
        (["running", "restarting"], True),
        ([], True),
    ],
)
def test_a_proxy_counts_once_it_listens(
    states: list[str], is_dead: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    remaining = iter(states)
    state = ""

    def run_docker(*arguments: str) -> str:
        nonlocal state
        if arguments[:3] == ("exec", "own", "cat"):
            return Choices(proxies=("nginx",)).model_dump_json()
        if arguments[0] == "exec":
            return "open" if state == "listening" else ""
        if arguments[0] == "ps":
            return "proxy" if states else ""
        if arguments[-1] == "own":
            labels = {"com.docker.compose.project": "shop"}
            return json.dumps([{"Id": "own", "Config": {"Labels": labels}, "NetworkSettings": NETWORKS}])

        state = next(remaining)
        status = {"Status": "running" if state == "listening" else state, "ExitCode": 1}
        ports: dict[str, object] = {"PortBindings": {"80/tcp": []}}
        return json.dumps([{"State": status, "HostConfig": ports, "NetworkSettings": NETWORKS}])

    monkeypatch.setattr(proxies, "run_docker", run_docker)
    monkeypatch.setattr("time.sleep", lambda seconds: None)

    failure = proxies.find_proxy_failure(build_container_url("own"))

    assert ("nginx" in failure, list(remaining)) == (is_dead, [])
