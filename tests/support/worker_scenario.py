"""The life of a worker, which the tests of each backend run with a real load balancer."""

from pathlib import Path
from typing import Any

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, loadbalancer

CONFIG = """
[process.worker]
command = '''sh -c 'trap "exit 0" TERM; echo "$ROLE as $SERVER_ID"; while :; do sleep 0.1; done' '''
env = {ROLE = "working"}
health-command = '''sh -c 'test "$ROLE" = working' '''
health-interval = 0.5
health-timeout = 60
start-timeout = 120
stop-timeout = 60
update-order = "stop-first"
"""


def write_config(folder: Path) -> str:
    """Write a file whose unnamed service has one worker, and return its path."""
    (file := folder / "lb.toml").write_text(CONFIG)
    return str(file)


def get_worker(lb: LoadBalancer) -> dict[str, Any]:
    """Return the state of the only worker."""
    worker: dict[str, Any]
    (worker,) = lb.call("GET", "/lb/processes").json["message"]["processes"][1]["replicas"]
    return worker


def check_worker(lb: LoadBalancer, *, outlives_load_balancer: bool) -> None:
    """Start, read, deploy and adopt the worker of a load balancer that has no web replicas."""
    url = ("--url", f"http://127.0.0.1:{lb.port}")
    lb.wait_for(LogCode.REPLICA_UP, replica="worker-1")
    assert lb.members() == []
    eventually(
        lambda: "worker-1 | working as worker-1" in loadbalancer("logs", "default.worker", *url).stdout,
        "the worker's output is shown",
    )

    assert loadbalancer("deploy", "--env", "OTHER=1", "--bake", "0", *url).returncode == 0
    deployed = get_worker(lb)
    assert (deployed["state"], deployed["version"], deployed["address"]) == ("up", 2, None)

    mark = lb.mark()
    lb.kill()
    lb.start()
    lb.wait_for(LogCode.REPLICA_UP, replica="worker-1", version=2, after=mark)
    assert (get_worker(lb)["id"] == deployed["id"]) is outlives_load_balancer
    lb.assert_not_logged(LogCode.STOP_TIMEOUT_EXCEEDED, LogCode.REPLICA_DOWN)
