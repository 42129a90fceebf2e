"""A single-threaded replica finishes its slow request, although the new control plane has not sent it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, replica_command, request
from tests.support.hot_restart import FAIL_AFTER_ADOPTION, hot_restart, run_command

TIMEOUTS = ("--heartbeat-timeout", "3", "--drain-timeout", "300", "--response-timeout", "300")
BLOCKING = ("--command", replica_command("blocking"), *TIMEOUTS)


@contextmanager
def slow_request(lb, folder):
    """Keep a replica busy with a request, and yield its name. The request must succeed in the end."""
    lb.wait_for(LogCode.READY)
    file = folder / "working"

    with ThreadPoolExecutor() as clients:
        response = clients.submit(request, lb.port, "POST", f"/until?{file}", timeout=300)
        try:
            eventually(lambda: file.exists() and bool(file.read_text()), "the work begins")
            yield file.read_text().strip()
        finally:
            file.unlink(missing_ok=True)

        assert response.result().status == 200


def wait_until_busy(lb, name):
    def is_judged():
        return lb.logged(LogCode.REPLICA_DOWN) or lb.state()[name]["missed"] > 3

    eventually(is_judged, "it has missed too many heartbeats")
    lb.assert_not_logged(LogCode.REPLICA_DOWN)


@pytest.mark.sampled
@pytest.mark.parametrize("workers", ["1", "2"])
def test_request_of_the_old_process_explains_missed_heartbeats(tmp_path, workers):
    with LoadBalancer(*BLOCKING, "--workers", workers, replicas=1) as lb, slow_request(lb, tmp_path) as name:
        hot_restart(lb)
        wait_until_busy(lb, name)
        eventually(lambda: lb.state()[name]["in_flight"] == 1, "the request is reported")


def test_request_outlasts_a_failed_hot_restart(tmp_path):
    lb = LoadBalancer(*BLOCKING, replicas=1, env={"PYTHONPATH": str(tmp_path)})

    with lb, slow_request(lb, tmp_path) as name:
        (tmp_path / "sitecustomize.py").write_text(FAIL_AFTER_ADOPTION)
        assert run_command(lb, "hot-restart").returncode == 1
        wait_until_busy(lb, name)
        assert lb.state()[name]["in_flight"] == 1


def test_hot_restart_waits_for_a_busy_instance_that_has_a_temporary_replacement(tmp_path):
    with LoadBalancer(*BLOCKING, replicas=2) as lb:
        with slow_request(lb, tmp_path) as name:
            lb.wait_for(LogCode.REPLICA_UP, 2, replica=name)
            assert run_command(lb, "hot-restart", "--wait", "0").returncode == 1
            assert name in lb.wait_for(LogCode.HOT_RESTART_FAILED)["reason"]

        hot_restart(lb)
