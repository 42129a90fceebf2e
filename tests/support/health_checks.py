"""Keeps a slow machine from failing the health checks of a replica that the test has left alone."""

import os
import tempfile
import weakref
from functools import partial
from pathlib import Path
from typing import Any

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.health.probe.http2 import MultiProtocolProber
from loadbalancer.fleet.health.probe.prober import (
    HeartbeatConfig,
    HeartbeatMiss,
    HeartbeatOutcome,
    HeartbeatUnsent,
)
from tests.support.harness import LoadBalancer


class _GatedProber(MultiProtocolProber):
    """The prober inside the load balancer's process."""

    def __init__(self, path: Path, check: HeartbeatConfig) -> None:
        super().__init__(check)
        self._path = path

    async def probe(self, host: str, port: int, spec: ServiceSpec | None = None) -> HeartbeatOutcome:
        was_open = self._is_open(port)
        outcome = await super().probe(host, port, spec)
        if (
            isinstance(outcome, HeartbeatMiss)
            and outcome.timed_out
            and not (was_open and self._is_open(port))
        ):
            return HeartbeatUnsent("the test did not cause this timeout")
        return outcome

    def _is_open(self, port: int) -> bool:
        return self._path.read_text() == str(port)


class TimeoutGate:
    """Lets health check timeouts count for one replica at a time. Create it before `lb` starts."""

    def __init__(self, lb: LoadBalancer) -> None:
        descriptor, path = tempfile.mkstemp()
        os.close(descriptor)
        weakref.finalize(lb, os.unlink, path)
        self._lb, self._path = lb, Path(path)
        prober: Any = partial(_GatedProber, self._path)
        lb.change("loadbalancer.platform.control.service_controller", MultiProtocolProber=prober)

    def open(self, hostname: str) -> None:
        """Count the timeouts of a replica that the test has blocked or suspended."""
        self._path.write_text(self._lb.state()[hostname]["address"].rpartition(":")[2])

    def close(self) -> None:
        """Count no more timeouts. Call this before the replica is released."""
        self._path.write_text("")
