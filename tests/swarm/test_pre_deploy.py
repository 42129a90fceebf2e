"""Commands that run once before the first replica of a version, as services of a Swarm."""

from typing import Any

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.platform.state.deployment import RollbackCause
from tests.support.assertions import assert_mentions
from tests.support.harness import eventually, loadbalancer
from tests.support.swarm.engines import WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer


def deploy_and_wait(lb: SwarmLoadBalancer, command: str) -> dict[str, Any]:
    """Deploy with a command before, and return the last state."""
    asked = {"before": f"sh -c '{command}'", "env": {"A": "2"}, "bake": 0}
    assert lb.call("POST", "/lb/deploy", asked).status == 202

    def state() -> dict[str, Any]:
        message: dict[str, Any] = lb.call("GET", "/lb/deploy").json["message"]
        return message

    eventually(
        lambda: state()["state"] in ("done", "rolled-back", "failed"), "it has ended", WAIT_TIMEOUT_SECONDS
    )
    return state()


@pytest.mark.long  # `test_lost_node.py` also runs a migration in the Swarm.
def test_pre_deploy_runs_once_and_leaves_no_service(
    anchor: OverlayNetwork, capfd: pytest.CaptureFixture[str]
) -> None:
    with SwarmLoadBalancer(anchor, "--before", "echo first", replicas=1) as lb:
        assert lb.wait_for(LogCode.REPLICA_OUTPUT, replica="before")["line"] == "first"
        failed = deploy_and_wait(lb, "echo $A locked; exit 3")
        assert failed["state"] == "rolled-back"
        assert failed["cause"] == RollbackCause.PREPARATION_FAILED
        assert_mentions(failed["reason"], "--before", describe_exit(3), "2 locked")
        done = deploy_and_wait(lb, "echo $A applied")
        assert (done["state"], done["before"]) == ("done", {"state": "done", "output": ["2 applied"]})

        url = f"http://127.0.0.1:{lb.port}"
        run = lb.run_in_network(
            lambda: loadbalancer("run", "--url", url, "--no-input", "sh", "-c", "echo $A; echo end; exit 4")
        )
        assert (run.returncode, capfd.readouterr().out) == (4, "2\nend\n")

        assert lb.call("POST", "/lb/deploy", {"before": "sleep 600"}).status == 202
        services = anchor.engines.services
        eventually(lambda: len(services(anchor.name)) == 2, "the command runs", WAIT_TIMEOUT_SECONDS)
        lb.kill()
        lb.start()
        lb.wait_for(LogCode.JOB_INTERRUPTED, job="before")
        eventually(
            lambda: len(services(anchor.name)) == 1, "the next load balancer ends it", WAIT_TIMEOUT_SECONDS
        )
