"""A backend whose containers take a chosen time to become ready, so that a fault can hit a replacement."""

import asyncio
import math
from collections import Counter

from loadbalancer.fleet.model.inspector import InstanceInspector
from tests.support.fleet.fakes import FakeBackend, now

QUICK, SLOW, NEVER = 0.5, 12.0, math.inf


class BootingBackend(FakeBackend):
    """Each container passes its health checks after `boot_seconds(container)`, and until it hangs."""

    def __init__(self, engine=None, **inspector):
        super().__init__(engine=engine)
        self.boot_seconds = lambda container: QUICK
        self.containers = []
        """Every container that has been started, in order."""
        self.started_at = {}
        self.ready_at = {}
        self.peaks = Counter()
        """The highest number of containers that each replica has run at once."""
        self._inspector = inspector
        self.engine.never_ready = lambda container: now() < self.ready_at.get(container.id, 0)

    def list_running(self, hostname="Server-1"):
        return [one for one in self.engine.running.values() if one.identity.hostname == hostname]

    def list_versions(self, hostname="Server-1"):
        return sorted(container.version.number for container in self.list_running(hostname))

    def _watch(self, instance, container):
        super()._watch(instance, container)
        if container.id not in self.ready_at:
            self.containers.append(container)
            self.started_at[container.id] = now()
            self.ready_at[container.id] = now() + self.boot_seconds(container)

        hostname = container.identity.hostname
        self.peaks[hostname] = max(self.peaks[hostname], len(self.list_running(hostname)))

        async def check_health():
            if container.id in self.engine.hung:
                await asyncio.Future()
            return "it is loading" if self.engine.never_ready(container) else ""

        instance.attach(InstanceInspector(instance.output, check_health=check_health, **self._inspector))
