"""Fallback discovery: finds the replicas for a standby that cannot reach the leader.

The leader's last list of replicas stays valid only until the next deployment replaces them all. The standby
therefore lists the running instances through the engine and sends heartbeats to see which are ready.
Meanwhile, the leader does not know about this standby's requests and does not wait for them when it drains a
replica.
"""

import asyncio
import itertools
from collections.abc import Container, Mapping, Sequence

from loadbalancer.backends.docker.state.leader_lock import LeaderLock
from loadbalancer.config.values.types import parse_weights
from loadbalancer.fleet.health.probe.http2 import MultiProtocolProber
from loadbalancer.fleet.health.probe.prober import (
    HeartbeatConfig,
    HeartbeatMiss,
    HeartbeatOutcome,
    HeartbeatUnsent,
)
from loadbalancer.fleet.model.instance import HeartbeatTarget, Instance
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.net.reachability import is_unreachable
from loadbalancer.platform.state.surroundings import complete_labelled_version
from loadbalancer.proxy.services.registry import RegisteredService
from loadbalancer.workers.messages import RotationMember, RotationUpdate


def choose_instances(
    heartbeats: Mapping[Instance, HeartbeatOutcome], in_rotation: Container[str]
) -> list[Instance]:
    """Choose the instances that receive requests: the newest ready instance of each replica.

    An unresponsive instance is either busy or affected by the same network failure. It stays in rotation only
    if no instance is ready.

    Args:
        heartbeats: The heartbeat outcome of every running instance, oldest instance first.
        in_rotation: The addresses that currently receive requests.
    """
    ready, silent = {}, {}
    for instance, outcome in heartbeats.items():
        if outcome is None or (isinstance(outcome, ReportedLoad) and outcome.accepts_requests):
            ready[instance.identity.number] = instance
        elif instance.address in in_rotation and _is_unresponsive(outcome):
            silent[instance.identity.number] = instance
    return [instance for _, instance in sorted((ready or silent).items())]


async def drop_unreachable(
    chosen: Sequence[Instance], heartbeats: Mapping[Instance, HeartbeatOutcome]
) -> list[Instance]:
    """Return the chosen instances without those to which no request could even connect."""
    silent = [instance for instance in chosen if _is_unresponsive(heartbeats[instance])]
    results = await asyncio.gather(*(is_unreachable(instance.host) for instance in silent))
    unreachable = set(itertools.compress(silent, results))
    return [instance for instance in chosen if instance not in unreachable]


def _is_unresponsive(outcome: HeartbeatOutcome) -> bool:
    return isinstance(outcome, HeartbeatUnsent) or (isinstance(outcome, HeartbeatMiss) and outcome.timed_out)


class FallbackDiscovery:
    """Builds each service's list of replicas in rotation, which a standby normally receives from the leader.

    Args:
        lock: The leader lock, which provides the connection to the Docker Engine.
    """

    def __init__(self, lock: LeaderLock) -> None:
        self._lock = lock
        self._lease_ids = itertools.count(1)
        self._leases: dict[str, dict[str, int]] = {}
        """The ID under which each instance was last published (`RotationMember.id`), by service name and
        instance ID.
        """

    async def discover(self, registered: RegisteredService) -> RotationUpdate:
        """Return the replicas of a service that should receive requests, found by listing its running
        instances and sending each a heartbeat.

        If requests to the service are paused, they stay paused until the existing deadline.

        Raises:
            BackendError: The instances could not be listed.
        """
        name, settings = registered.service.name, registered.service.settings
        running = await self._lock.list_instances(settings.fleet)

        targets: dict[Instance, HeartbeatTarget] = {}
        for instance in running:
            spec = complete_labelled_version(instance.version, settings.service_spec()).heartbeat_spec
            targets[instance] = HeartbeatTarget(instance.host, instance.port, spec)

        prober = MultiProtocolProber(HeartbeatConfig(settings.heartbeat_path, settings.heartbeat_timeout))
        outcomes = await asyncio.gather(*(prober.probe(*targets[instance]) for instance in running))
        snapshot = registered.switch.snapshot
        heartbeats = dict(zip(running, outcomes, strict=True))
        chosen = choose_instances(heartbeats, {upstream.address for upstream in snapshot.upstreams})
        if self._lock.spans_nodes:
            chosen = await drop_unreachable(chosen, heartbeats)

        previous = self._leases.get(name, {})
        leases = self._leases[name] = {
            instance.id: previous.get(instance.id) or next(self._lease_ids) for instance in chosen
        }
        weights = parse_weights(settings.weights)

        # While external servers are in rotation, the service's headers are theirs, and may hold their key.
        known = next((upstream.request_headers for upstream in snapshot.upstreams), None)
        request_headers = () if any(upstream.origin for upstream in snapshot.upstreams) else known
        members = [
            RotationMember(
                id=leases[instance.id],
                hostname=instance.identity.hostname,
                number=instance.identity.number,
                host=instance.host,
                port=instance.port,
                weight=weights.get(instance.identity.hostname, 1),
                share=1.0,
                http2=targets[instance].spec.is_http2,
                request_headers=request_headers,
            )
            for instance in chosen
        ]
        return RotationUpdate(
            service=name,
            expects_upstream=bool(running),
            paused_until=snapshot.paused_until,
            maintenance=snapshot.maintenance,
            members=members,
            static=snapshot.static,
            has_web=snapshot.has_web,
        )
