"""Deployments of process replicas: a short version of `make chaos`, and the CLI commands."""

from collections.abc import Iterator

import pytest

from analysis.chaos.deployments import REPLICAS, deploy_good, make_bad_deployment_fault
from analysis.chaos.faults import ChaosSystem, freeze_process, kill_process
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.platform.state.deployment import RollbackCause
from tests.support.deployments import run_cli
from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.messages import find_numbers

DRAIN_SECONDS = 5.0
REQUESTS_PER_SECOND = 50.0
OPTIONS = (
    "--command",
    replica_command("released"),
    "--drain-timeout",
    f"{DRAIN_SECONDS:g}",
    "--connect-timeout",
    "5",
)


def make_system(*options: str) -> ChaosSystem:
    lb = LoadBalancer(*OPTIONS, *options, replicas=REPLICAS)
    return ChaosSystem(lb, kill_process, freeze_process)


async def test_bad_version_rolls_back_and_good_version_loses_no_request() -> None:
    target = make_system()
    with target.lb as lb:
        output = "this version has no licence"
        assert not +(
            await make_bad_deployment_fault(
                "exits", {RollbackCause.START_FAILED}, rate=REQUESTS_PER_SECOND, quotes=output
            )(target)
        ).failed
        outcome = await deploy_good(target, batch=3, bake=0.3, drain=DRAIN_SECONDS, rate=REQUESTS_PER_SECOND)
        assert not +outcome.failed
        assert outcome.requests["200"] > REQUESTS_PER_SECOND
        assert {one["version"] for one in lb.state().values()} == {3}


async def test_failing_canary_rolls_back_with_workers() -> None:
    target = make_system("--workers", "2")
    with target.lb:
        causes = {RollbackCause.ERROR_RATE, RollbackCause.REPLICA_EJECTED}
        assert not +(
            await make_bad_deployment_fault("fails", causes, "500", rate=REQUESTS_PER_SECOND)(target)
        ).failed


@pytest.fixture
def lb() -> Iterator[LoadBalancer]:
    """Run a new load balancer for each test, because deployments and versions are numbered from 1."""
    with LoadBalancer(*OPTIONS, replicas=2) as lb:
        yield lb


def get_rollback_cause(lb: LoadBalancer) -> RollbackCause:
    return RollbackCause(lb.call("GET", "/lb/deploy").json["message"]["cause"])


@pytest.mark.smoke
@pytest.mark.wording
def test_deploy_and_rollback_commands(lb: LoadBalancer) -> None:
    status = run_cli(lb, "deploy", "--status")
    assert (status.returncode, find_numbers(status.stdout)) == (0, [1])
    done = run_cli(lb, "deploy", "--env", "A=1", "--bake", "0")
    assert done.stdout == f"Version 2 is serving at http://127.0.0.1:{lb.port}\n"
    assert done.returncode == 0
    assert "replaced 2 of 2 replicas" in done.stderr
    bad = run_cli(lb, "deploy", "--env", "BEHAVIOUR=exits")
    assert bad.returncode == 1
    assert "Version 3 failed and was not deployed. Version 2 is still serving." in bad.stderr
    assert bad.stderr.count("this version has no licence") == 1
    refused = run_cli(lb, "deploy", "no-such-image")
    assert refused.returncode == 1
    assert refused.error_code is ErrorCode.UNSUPPORTED_BY_BACKEND
    assert run_cli(lb, "deploy", "--batch", "0").returncode == 2
    again = run_cli(lb, "deploy", "--bake", "0", "--batch", "2")
    assert again.stdout.startswith("Version 4 is serving")
    back = run_cli(lb, "rollback")
    assert find_numbers(back.stdout) == [2]
    assert get_rollback_cause(lb) is RollbackCause.MANUAL
    assert back.returncode == 0
    assert run_cli(lb, "rollback").returncode == 1
    rows = [row.split("\t") for row in run_cli(lb, "versions").stdout.splitlines()]
    assert [(row[0], row[3]) for row in rows] == [("4", "0"), ("2", "2"), ("1", "0")]
    there = run_cli(lb, "rollback", "1")
    assert find_numbers(there.stdout) == [1]
    assert get_rollback_cause(lb) is RollbackCause.MANUAL
    unknown = run_cli(lb, "rollback", "3")
    assert (unknown.error_code, find_numbers(unknown.stderr)) == (ErrorCode.UNKNOWN_VERSION, [2, 3, 4])


def test_deploy_endpoint_rejects_concurrent_deployment(lb: LoadBalancer) -> None:
    started = lb.call("POST", "/lb/deploy", {"bake": 60})
    assert started.status == 202
    state = started.json["message"]
    assert list(state) == ["id", "state", "from", "to", "replaced", "total", "reason", "since", "evidence"]
    assert list(state["to"]) == ["version", "image", "image_id"]
    assert lb.call("POST", "/lb/deploy").status == 409
    eventually(lambda: lb.call("GET", "/lb/deploy").json["message"]["state"] == "baking", "it is baked")
    assert lb.call("DELETE", "/lb/deploy").status == 202
    lb.wait_for(LogCode.DEPLOYMENT_ROLLED_BACK, id=state["id"])
    metrics = lb.call("GET", "/lb/metrics").body.decode()
    assert 'lb_deployments_total{state="rolled-back"} 1.0' in metrics
    assert lb.call("PUT", "/lb/deploy").status == 405
