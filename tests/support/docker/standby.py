"""Runs a leader and a standby on one Docker Engine."""

import signal
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine_recorder import EngineRecorder
from tests.support.election import extend_election_timeouts
from tests.support.harness import LoadBalancer, eventually


@contextmanager
def run_leader_and_standby(
    fleet: str,
    *options: str,
    recorder: EngineRecorder | None = None,
    env: Mapping[str, str] | None = None,
    detects_stalls: bool = False,
) -> Iterator[tuple[DockerBalancer, DockerBalancer]]:
    """Yield the active load balancer of a fleet of two replicas, and one that stands by.

    Args:
        detects_stalls: Whether the standby takes over from a leader that is only silent.
    """
    first, second = (
        DockerBalancer(
            fleet,
            *("--standby", *options),
            replicas=number,
            env=recorder.environment(name) if recorder else env,
        )
        for name, number in (("first", 2), ("second", 0))
    )
    extend_election_timeouts(first)
    if not detects_stalls:
        extend_election_timeouts(second)
    with ExitStack() as stack:
        first.start()
        stack.callback(first.kill)
        second.start()
        stack.callback(second.kill)
        eventually(lambda: get_health(second) == "serving (standby)", "the second one knows the replicas")
        yield first, second
        for each in (first, second):
            if each.process.poll() is None:
                each.process.send_signal(signal.SIGCONT)
                assert each.stop() == 0


def get_health(lb: LoadBalancer) -> str:
    message: str = lb.call("GET", "/lb/health").json["message"]
    return message
