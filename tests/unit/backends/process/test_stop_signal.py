"""Which signal asks a process to stop."""

from signal import SIGINT, SIGQUIT, SIGTERM, Signals

import pytest

from loadbalancer.backends.process.backend import choose_stop_signal
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance

REPLICA = ReplicaIdentity("Server-1", 1)
JOB = ReplicaIdentity("run", 0)


@pytest.mark.parametrize(
    ("identity", "program", "option", "expected"),
    [
        (REPLICA, "gunicorn", None, SIGTERM),
        (REPLICA, "nginx", "SIGQUIT", SIGQUIT),
        (REPLICA, "/usr/lib/postgresql/17/bin/postgres", None, SIGINT),
        (REPLICA, "postgres", "SIGTERM", SIGTERM),
        (REPLICA, "postgres_exporter", None, SIGTERM),
        (JOB, "postgres", None, SIGTERM),
        (JOB, "nginx", "SIGQUIT", SIGTERM),
    ],
)
async def test_option_comes_before_the_default_of_the_program(
    identity: ReplicaIdentity, program: str, option: str | None, expected: Signals
) -> None:
    instance = Instance(identity, ServiceVersion(spec=ServiceSpec(stop_signal=option)))
    assert choose_stop_signal(instance, program) is expected
