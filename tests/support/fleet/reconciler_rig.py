"""A reconciler on the simulated engine. The test sets the desired state, in place of the platform."""

import random
from contextlib import asynccontextmanager

from loadbalancer.config.service_spec import WEB, ProcessSpec, ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import PoolPhase, ReplicaSet
from loadbalancer.fleet.reconcile.reconciler import Reconciler
from loadbalancer.fleet.rules.timing import PoolTiming, RestartBackoff
from tests.support.fleet.fakes import FakeBackend, FakeEventRecorder, advance_time, make_snapshot

SPEC = ServiceSpec(image="shop", processes=(ProcessSpec(name="mail"),))

SETTLE_SECONDS = 0.5
"""Long enough for an instance to start and replace another, and shorter than the heartbeat interval."""


class NoJitter(random.Random):
    """Makes every restart backoff as long as it can be."""

    def random(self):
        return 1.0


class ReconcilerRig:
    """The web replicas are called S1, S2 and so on, and the workers W1, W2 and so on."""

    def __init__(self, backend, options):
        self.backend, self.engine = backend, backend.engine
        self.recorder = FakeEventRecorder()
        self.replica_set = ReplicaSet(self.recorder, options)
        self.replica_set.phase = PoolPhase.OPEN
        self.failed_replacements = []

        self.reconciler = Reconciler(
            backend,
            backend,
            self.replica_set,
            lambda replica, instance: self.failed_replacements.append(replica.hostname),
            check_pages=lambda instance: advance_time(0),
        )

    def __getitem__(self, hostname):
        return self.replica_set.get_member(hostname, or_worker=True)

    @property
    def snapshot(self):
        return self.replica_set.publisher.snapshot

    @property
    def rotation(self):
        """The version of each replica that gets requests."""
        return {upstream.hostname: upstream.version for upstream in self.snapshot.upstreams}

    @property
    def running(self):
        """The sorted versions of all running containers."""
        return sorted(container.version.number for container in self.engine.running.values())

    def take_events(self):
        """Return the events since the last call as `EVENT HOSTNAME`, without the missed heartbeats."""
        lines, self.recorder.lines = self.recorder.lines, []
        return [f"{event} {hostname}" for event, hostname, _ in lines if event != "missed"]

    def make_version(self, number, spec=None):
        return ServiceVersion(number=number, spec=spec or self.replica_set.options.spec)

    async def add(self, *hostnames):
        async with self.replica_set.lock.write():
            for hostname in hostnames:
                identity = ReplicaIdentity(hostname, int(hostname[1:]), "mail" if hostname[0] == "W" else WEB)
                backoff = RestartBackoff(self.replica_set.options.timing, NoJitter())
                self.replica_set.add(Replica(identity, self.make_version(1), backoff), "added")

    async def deploy(self, number, *hostnames, spec=None):
        async with self.replica_set.lock.write():
            for hostname in hostnames:
                self.replica_set.set_target(self[hostname], self.make_version(number, spec))
        await advance_time(SETTLE_SECONDS)

    async def restart(self, hostname):
        async with self.replica_set.lock.write():
            self[hostname].request_restart()
            self.replica_set.request_reconcile()
        await advance_time(SETTLE_SECONDS)

    async def remove(self, hostname):
        async with self.replica_set.lock.write():
            self.replica_set.drain(self[hostname])
            self.replica_set.publish()
        await advance_time(SETTLE_SECONDS)


@asynccontextmanager
async def reconciler_rig(*hostnames, backend=None, spec=SPEC, timing=None, **options):
    """Yield a rig whose replicas have had the time to come up. `options` are those of `PoolOptions`."""
    fleet_timing = PoolTiming(**{"min_uptime": 0.01, **(timing or {})})
    rig = ReconcilerRig(
        backend or FakeBackend(), PoolOptions(make_snapshot, spec, timing=fleet_timing, **options)
    )

    await rig.backend.open()
    rig.reconciler.start()
    try:
        await rig.add(*hostnames)
        await advance_time(SETTLE_SECONDS)
        rig.take_events()
        yield rig
    finally:
        await rig.reconciler.close()
