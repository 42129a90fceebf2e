"""What a container has written outlasts whatever stops it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.volumes.writable_layer import READY_MARKER
from tests.support.deployments import assert_succeeds, url_of
from tests.support.docker.balancer import DockerBalancer, build_replica_options
from tests.support.docker.engine import list_containers, list_set_aside
from tests.support.harness import eventually, loadbalancer, request

STORING = (*build_replica_options("storing"), "--user", "0")


@pytest.fixture
def lb(fleet: str, images: None) -> Iterator[DockerBalancer]:
    with DockerBalancer(fleet, *STORING, replicas=1) as running:
        yield running


def write(lb: DockerBalancer, *paths: str) -> None:
    for path in paths:
        assert request(lb.port, "POST", f"/{path}", {"path": path}).status == 201


def serves(lb: DockerBalancer, path: str) -> bool:
    return path.encode() in request(lb.port, "GET", f"/{path}").body


def crash(lb: DockerBalancer) -> None:
    mark = lb.mark()
    docker("kill", lb.container_ids()[lb.names[0]])
    lb.wait_for(LogCode.REPLICA_UP, after=mark)


def run(lb: DockerBalancer, *arguments: str) -> str:
    result = loadbalancer(*arguments, "--url", url_of(lb))
    assert_succeeds(result)
    return result.stdout + result.stderr


def test_container_outlasts_a_crash_a_restart_and_a_shutdown(fleet: str, images: None) -> None:
    with DockerBalancer(fleet, *STORING, replicas=1) as lb:
        ids = lb.container_ids()
        write(lb, "orders.json")
        crash(lb)
        run(lb, "restart")
        assert lb.container_ids() == ids

    assert list_containers(fleet) == [], "it has given up its name"
    assert not docker("network", "ls", "--quiet", "--filter", f"name={fleet}")
    assert "with any data" in loadbalancer("destroy", fleet, "--backend", "docker").stdout

    with DockerBalancer(fleet, *STORING, replicas=1) as lb:
        assert (lb.container_ids(), serves(lb, "orders.json")) == (ids, True)
        eventually(lambda: list_containers(fleet) == lb.names, "it has its name again")


def test_container_without_data_is_replaced_by_a_restart_and_after_a_relapse(lb: DockerBalancer) -> None:
    first = lb.container_ids()
    run(lb, "restart")
    second = lb.container_ids()
    crash(lb)
    assert first != second == lb.container_ids()

    crash(lb)
    assert lb.container_ids() != second


def test_container_without_data_gives_way_if_it_cannot_start_twice(fleet: str, images: None) -> None:
    with DockerBalancer(fleet, *STORING, "--update-order", "stop-first", replicas=1) as lb:
        write(lb, "server.pid")
        run(lb, "restart")
        lb.assert_not_logged(LogCode.REPLICA_DOWN)

        write(lb, "server.pid")
        crash(lb)
        assert not serves(lb, "server.pid")


def test_copy_of_the_data_starts_without_a_stale_pid_file(lb: DockerBalancer) -> None:
    data = ("orders.json", "shop.db", "shop.db-wal", "store/CURRENT", "store/000003.log")
    write(lb, *data, "server.pid", "cache/index.json")
    crash(lb)
    assert [path for path in (*data, "cache/index.json") if not serves(lb, path)] == ["cache/index.json"]

    ids = lb.container_ids()
    run(lb, "restart")
    assert lb.container_ids() == ids, "the copied files are data too"
    assert READY_MARKER in docker("diff", *ids.values()), "what its start has written is no data"


def test_restart_waits_for_the_copy_of_a_container_that_cannot_start_again(lb: DockerBalancer) -> None:
    write(lb, "orders.json", "server.pid")
    run(lb, "restart")
    assert (serves(lb, "orders.json"), serves(lb, "server.pid")) == (True, False)


def test_status_names_the_command_that_starts_without_broken_data(lb: DockerBalancer, fleet: str) -> None:
    write(lb, "broken.json")
    docker("kill", *lb.names)
    advice = f"loadbalancer restart --fresh {lb.names[0]}"
    lb.wait_for(LogCode.REPLICA_DOWN, 5)
    status = loadbalancer("status", "--url", url_of(lb))
    assert advice in status.stdout + status.stderr

    run(lb, *advice.split()[1:])
    assert not serves(lb, "broken.json")
    (kept,) = list_set_aside(fleet)
    assert "broken.json" in docker("diff", kept)


def test_scale_brings_a_container_with_data_back_after_a_restart(fleet: str, images: None) -> None:
    with DockerBalancer(fleet, *STORING, replicas=1) as lb:
        write(lb, "orders.json")
        assert lb.call("DELETE", "/rm", {"n": 1}).status == 200

    with DockerBalancer(fleet, *STORING, replicas=0) as lb:
        assert lb.call("POST", "/add", {"n": 1}).status == 200
        assert not serves(lb, "orders.json")
        run(lb, "scale", "0")

        assert "with its data" in run(lb, "scale", "1")
        assert serves(lb, "orders.json")


def test_disposable_container_is_deleted(fleet: str, images: None, tmp_path: Path) -> None:
    (config := tmp_path / "lb.toml").write_text('disposable = "*"')
    with DockerBalancer(fleet, *STORING, "--config", str(config), replicas=1) as lb:
        write(lb, "orders.json")
        crash(lb)
        assert not serves(lb, "orders.json")
    assert list_set_aside(fleet) == []
