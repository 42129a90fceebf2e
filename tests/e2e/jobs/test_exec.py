"""`loadbalancer exec` with process replicas."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support import run_checks
from tests.support.deployments import url_of
from tests.support.harness import LoadBalancer, loadbalancer


def test_exec_has_the_environment_of_the_chosen_replica() -> None:
    with LoadBalancer(replicas=2) as lb:
        options = ("--url", url_of(lb), "--replica", "Server-2")
        with run_checks.start_run(options, "printenv SERVER_ID; cat; exit 3", "exec") as client:
            output = client.communicate(b"input", run_checks.TIMEOUT_SECONDS)[0]
        assert (client.returncode, output.decode()) == (3, f"{'Server-2'}\ninput")
        response = lb.call("POST", "/lb/run", {"command": ["true"], "replica": "nosuch"})
        assert response.error_code is ErrorCode.UNKNOWN_REPLICA


def test_first_word_may_name_the_process_type(capfd: pytest.CaptureFixture[str]) -> None:
    with LoadBalancer("--env", "HOSTNAME=0.0.0.0", replicas=1) as lb:
        result = loadbalancer("exec", "--url", url_of(lb), "-n", "web", "printenv", "HOSTNAME")
        assert (result.returncode, capfd.readouterr().out) == (0, "0.0.0.0\n")
