"""Manual Docker commands on the containers of a fleet under load."""

from collections.abc import Iterator

import pytest

from analysis.harness.docker_cli import docker, remove_networks
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.rules.exit_reasons import UNHEALTHY_REASON
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.docker.backend import open_backend, wait_for_exit
from tests.support.docker.balancer import DockerBalancer, build_replica_options
from tests.support.docker.engine import SERVER_IMAGE, list_containers, new_fleet, wait_for_health
from tests.support.harness import eventually
from tests.support.load import background_load

pytestmark = pytest.mark.usefixtures("images")


@pytest.fixture(scope="module")
def lb(images: None) -> Iterator[DockerBalancer]:
    """A load balancer with replicas that finish their requests on SIGTERM. Each test leaves all three."""
    with (
        new_fleet() as fleet,
        DockerBalancer(fleet, *build_replica_options("finishing"), replicas=3) as running,
    ):
        yield running


def test_docker_stop_drains_requests(lb: DockerBalancer) -> None:
    name, before = lb.names[0], lb.container_ids()
    with background_load(lambda: lb.request_status("POST", "/?seconds=1")) as statuses:
        eventually(lambda: bool(lb.state()[name]["in_flight"]), "it has a request")
        mark = lb.mark()
        docker("stop", "--time", "50", name)
        down = lb.wait_for(LogCode.REPLICA_DOWN, after=mark, replica=name)
        assert down["reason_code"] == ReasonCode.STOPPED_EXTERNALLY
        assert "SIGTERM" in down["reason"]
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=name)
    assert set(statuses) == {200}
    assert lb.container_ids() == before


def test_manual_container_changes_fail_no_request(lb: DockerBalancer) -> None:
    """None of this costs a request, and the replica serves afterwards."""
    first, second, third = lb.names
    fleet = first.removesuffix("-1")
    with background_load(lb.request_status) as statuses:
        before = lb.container_ids()
        docker("update", "--memory", "256m", "--memory-swap", "256m", first)
        mark = lb.mark()
        docker("pause", first)
        paused = lb.wait_for(LogCode.REPLICA_LOAD_CHANGED, after=mark)
        assert paused["reason_code"] == ReasonCode.CONTAINER_PAUSED
        docker("unpause", first)
        eventually(lambda: lb.state()[first]["state"] == "up", "it serves again")
        assert lb.container_ids() == before, "neither a change nor a short pause replaces a replica"

        # Nothing tells the connection of this request that its replica is out of reach.
        with background_load(lambda: lb.request_status("GET", "/?seconds=1")) as longer:
            eventually(lambda: bool(lb.state()[second]["in_flight"]), "it has a request")
            mark = lb.mark()
            docker("network", "disconnect", f"loadbalancer-{fleet}", second)
            down = lb.wait_for(LogCode.REPLICA_DOWN, after=mark)
            assert down["reason_code"] == ReasonCode.NETWORK_DISCONNECTED
        assert set(longer) == {200}
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=second)

        mark = lb.mark()
        docker("restart", third)
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=third)
        assert (lb.container_ids()[third], list_containers(fleet)) == (before[third], lb.names)
        enough = len(statuses) + 50
        eventually(lambda: len(statuses) >= enough, "requests go on")
    assert set(statuses) == {200}


@pytest.mark.long  # The test above also pauses a container.
def test_paused_replica_resumes_after_apply(fleet: str) -> None:
    """`docker commit` also pauses a container for a moment."""
    with DockerBalancer(fleet) as lb:
        before, (first, _) = lb.container_ids(), lb.names
        docker("pause", first)
        lb.wait_for(LogCode.REPLICA_LOAD_CHANGED, replica=first)
        applied = lb.call("PUT", "/lb/services", {"response-timeout": 50})
        assert (applied.status, applied.json["message"]["changes"]) == (200, ["default: response-timeout"])
        assert lb.state()[first]["state"] == "down"
        assert {lb.request_status() for _ in range(20)} == {200}
        docker("unpause", first)
        eventually(lambda: lb.state()[first]["state"] == "up", "it serves again")
        assert lb.container_ids() == before


def test_a_pause_is_not_a_failed_health_check(fleet: str, ailing: str) -> None:
    with DockerBalancer(fleet, "--image", ailing, replicas=3) as lb:
        before = lb.container_ids()
        paused, ill, _ = lb.names
        for name in lb.names:
            wait_for_health(name)
        mark = lb.mark()
        docker("pause", paused)
        docker("exec", ill, "touch", "/tmp/ill")  # The load balancer then reads the health of all three.
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=ill)
        docker("unpause", paused)
        eventually(lambda: lb.state()[paused]["state"] == "up", "it serves again")
        assert lb.container_ids()[paused] == before[paused]


@pytest.mark.long
def test_restart_restores_names_and_replaces_unhealthy_replica(fleet: str, ailing: str) -> None:
    options = ("--image", ailing, "--on-exit", "keep")
    with DockerBalancer(fleet, *options) as lb:
        before, (first, second) = lb.container_ids(), lb.names
        docker("rename", first, f"{fleet}-renamed")
        assert {lb.request_status() for _ in range(20)} == {200}
    wait_for_health(second)
    docker("exec", second, "touch", "/tmp/ill")
    wait_for_health(second, "unhealthy")
    with DockerBalancer(fleet, "--image", ailing) as lb:
        after = lb.state()
        assert after[first]["id"] == before[first]
        assert after[second]["reason"] == UNHEALTHY_REASON
        eventually(
            lambda: lb.container_ids()[second] not in (None, before[second]), "it stays ill, and is replaced"
        )
        eventually(
            lambda: list_containers(fleet) == lb.names, "they have their names, and the ill one is gone"
        )
        docker("rename", first, f"{fleet}-renamed")
        mark = lb.mark()
        docker("kill", f"{fleet}-renamed")
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=first)
        eventually(lambda: list_containers(fleet) == lb.names, "its replacement has the hostname")


async def test_recreates_removed_network(fleet: str) -> None:
    network = f"loadbalancer-{fleet}"
    async with open_backend(fleet) as backend:
        await backend.resolve(ServiceSpec(image=SERVER_IMAGE))
        docker("network", "rm", network)  # The engine never refuses this before the first container.
        who = backend.next_identity()
        instance = await backend.launch(who)
        docker("network", "disconnect", "--force", network, instance.id)
        assert (await wait_for_exit(instance)).code is ReasonCode.NETWORK_DISCONNECTED
        await backend.stop(instance, 0)
        remove_networks(network)
        replacement = await backend.launch(who)
        shown = f'{{{{json (index .NetworkSettings.Networks "{network}")}}}}'
        assert replacement.host in docker("inspect", "--format", shown, replacement.id)
        await backend.stop(replacement, 0)
