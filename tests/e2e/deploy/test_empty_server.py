"""A load balancer without any service is healthy, and waits for `up` or `apply`."""

import json
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds
from tests.support.fake_engine import FakeEngine
from tests.support.harness import LoadBalancer, eventually
from tests.support.hot_restart import hot_restart, run_command
from tests.support.shop_project import assert_shop_serves, run_in, write_shop


def create_empty_server(*options: str) -> LoadBalancer:
    return LoadBalancer("--backend", "process", *options, replicas=None, env={"LB_EMPTY": "1"})


def list_services(lb: LoadBalancer) -> list[str]:
    return [row["service"] for row in lb.call("GET", "/lb/status").json["message"]["services"]]


def assert_empty(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/lb/health").status == 200
    assert lb.call("GET", "/home").status == 404
    report = lb.call("GET", "/lb/status").json["message"]
    assert (report["level"], report["services"], report["service"]) == ("good", [], "")


@pytest.mark.sampled
@pytest.mark.parametrize("workers", ["1", "2"])
def test_an_empty_server_keeps_its_projects_across_restarts(tmp_path: Path, workers: str) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    with create_empty_server("--workers", workers) as lb:
        if workers != "1":
            lb.wait_for(LogCode.WORKERS_READY)
        assert_empty(lb)
        hot_restart(lb)
        assert_empty(lb)
        assert_succeeds(run_in(shop, lb, "up"))
        hot_restart(lb)
        assert_shop_serves(lb, 1)
        assert lb.stop() == 0
        lb.start()
        assert_shop_serves(lb, 1)
        assert list_services(lb) == ["shop"]
        assert_succeeds(run_in(shop, lb, "down"))
        assert_empty(lb)
        lb.assert_not_logged(LogCode.CONFIG_WARNING, LogCode.APPLIED_CONFIG_RESTORED)


def test_status_says_what_to_do() -> None:
    with create_empty_server() as lb:
        result = run_command(lb, "status")
        assert (result.returncode, result.stdout) == (0, "")
        assert "loadbalancer up" in result.stderr
        assert json.loads(run_command(lb, "status", "--json").stdout)["status"]["services"] == []
        assert run_command(lb, "status", "--service", "shop").returncode == 1
        assert_succeeds(run_command(lb, "services"))
        assert lb.call("GET", "/lb/metrics").status == 200


def test_options_of_the_sample_service_are_reported() -> None:
    with create_empty_server("--replicas", "2") as lb:
        assert "--replicas" in lb.wait_for(LogCode.CONFIG_WARNING)["reason"]
        assert_empty(lb)


def test_an_empty_file_does_not_remove_the_applied_services() -> None:
    with create_empty_server() as lb:
        table = {"service": {"queue": {"process": {"worker": {"command": "sleep 900"}}}}}
        assert lb.call("PUT", "/lb/services", table).status == 200
        assert lb.call("PUT", "/lb/services", {}).error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert list_services(lb) == ["queue"]


def test_the_sample_service_does_not_join_a_project(tmp_path: Path) -> None:
    config = tmp_path / "server.toml"
    config.write_text("empty = true")
    with LoadBalancer("--config", str(config), replicas=None) as lb:
        assert_succeeds(run_in(write_shop(tmp_path / "shop", 1), lb, "up"))
        lb.stop()
        config.write_text("")
        lb.start()
        assert list_services(lb) == ["shop"]


def test_a_standby_of_an_empty_server_is_healthy_and_takes_over(tmp_path: Path) -> None:
    with FakeEngine(tmp_path) as engine:
        env = {"DOCKER_HOST": f"unix://{engine.path}"}
        options = ("--backend", "docker", "--empty", "--standby")
        with (
            LoadBalancer(*options, replicas=None, env=env) as leader,
            LoadBalancer(*options, replicas=None, env=env) as standby,
        ):
            eventually(lambda: standby.call("GET", "/lb/health").status == 200, "the standby follows")
            assert_empty(standby)
            assert leader.stop() == 0
            eventually(lambda: standby.call("GET", "/lb/status").status == 200, "the standby leads")
            assert_empty(standby)


def test_a_server_without_the_sample_image_starts_empty_until_the_image_exists(tmp_path: Path) -> None:
    with FakeEngine(tmp_path) as engine:
        engine.has_images = False
        with engine.load_balancer("--replicas", "1", replicas=None) as lb:
            assert "loadbalancer-server" in lb.wait_for(LogCode.CONFIG_WARNING)["reason"]
            assert_empty(lb)
            assert lb.stop() == 0
            lb.start()
            assert_empty(lb)
            assert lb.stop() == 0
            engine.has_images = True
            lb.start()
            lb.wait_for(LogCode.REPLICA_UP)
            assert list_services(lb) == ["default"]
