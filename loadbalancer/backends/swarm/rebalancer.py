"""Moves replicas off Swarm nodes that are being drained, and onto nodes that have become available.

Swarm never rebalances tasks, so a node that returns to service would otherwise stay empty. A replica is moved
by restarting it: the new instance starts serving before the old one stops. A replica with data on its node
moves only after the operator has given that data up for a copy on another node. One that has written data
into its container stays too, with a warning.

A restart loses the replica's state in memory, so replicas are spread only when the nodes or the leader
change. `/rm` and scaling move none, even if they leave the nodes unevenly loaded.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import Remedies
from loadbalancer.backends.swarm.placement import SwarmNode, exclude_nodes, plan_next_move
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.backends.swarm.service_spec import SwarmService
from loadbalancer.backends.swarm.volume_records import (
    VolumeRecord,
    describe_places,
    format_user,
    select_needed,
)
from loadbalancer.config.service_spec import WEB, ServiceVersion
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.fleet.model.backend import BackendWarning, FindDataLoss, RestartReplica
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.util.backoff import backoff_delay

STABLE_NODES_SECONDS = 10.0
"""How long the nodes must stay unchanged before replicas are rebalanced."""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 30.0, 86_400.0
"""The first and the maximum delay before a failed replica move is retried. The maximum is long because the
target node may never get the image.
"""

DATA_CHECK_INTERVAL_SECONDS = 30.0
"""How often a replica is inspected again while its data keeps it from moving."""

log = structlog.get_logger(__name__)


class SwarmRebalancer:
    """Moves a fleet's replicas between Swarm nodes, to empty nodes that are being drained and to even out the
    distribution.

    Args:
        restart: Restarts a replica, which places its new instance on the best node.
        services: The Swarm service of each instance.
        get_suspect_nodes: Returns the IDs of nodes on which a replica recently stopped responding.
        is_starting: Returns whether a replica is being started, and is therefore not yet in `services`.
        find_excluded: Returns the IDs of the nodes that do not have a version's image and cannot pull it.
        find_data_loss: Is asked before a move. Without it, no container is inspected.
    """

    def __init__(
        self,
        restart: RestartReplica,
        services: Mapping[Instance, SwarmService],
        poller: SwarmPoller,
        get_suspect_nodes: Callable[[], Collection[str]],
        is_starting: Callable[[], bool],
        find_excluded: Callable[[ServiceVersion], Collection[str]] = lambda version: (),
        fleet: str = "",
        find_data_loss: FindDataLoss | None = None,
    ) -> None:
        self._find_data_loss = find_data_loss
        self._warnings: dict[Instance, BackendWarning] = {}
        self._fleet = fleet
        self._restart = restart
        self._services = services
        self._poller = poller
        self._is_starting = is_starting
        self._find_excluded = find_excluded
        self._excluded: set[str] = set()
        self._get_suspect_nodes = get_suspect_nodes
        self._clock = asyncio.get_running_loop().time
        self._nodes: Mapping[str, SwarmNode] = {}
        self._volumes: Sequence[VolumeRecord] = ()
        self._rebalance_at: float | None = None
        """The event loop time at which to start evening out the distribution of replicas, or None if that has
        been done since the nodes last changed.
        """
        self._failures = 0
        self._retry_at = 0.0

    def list_warnings(self) -> list[BackendWarning]:
        """Return a warning for each replica whose data keeps it from moving."""
        return [
            found for instance, found in self._warnings.items() if instance.phase is InstancePhase.SERVING
        ]

    async def run(self) -> None:
        """After each poll of the Swarm, move replicas if needed. Runs until cancelled."""
        while True:
            snapshot = await self._poller.wait_for_snapshot()
            nodes, now = snapshot.nodes, self._clock()
            self._volumes = snapshot.volumes

            versions = {instance.version.number: instance.version for instance in self._services}
            excluded = {node for version in versions.values() for node in self._find_excluded(version)}
            if nodes != self._nodes or excluded != self._excluded:
                self._excluded = excluded
                self._nodes, self._rebalance_at, self._failures, self._retry_at = (
                    nodes,
                    now + STABLE_NODES_SECONDS,
                    0,
                    0.0,
                )
            if now >= self._retry_at:
                await self._step(now)

    async def _step(self, now: float) -> None:
        node_by_instance = self._map_instances_to_nodes()
        if node_by_instance and all(node.availability == "drain" for node in node_by_instance.values()):
            # Swarm stops them all within seconds. If other replicas were serving, these could just leave the
            # ring.
            await asyncio.gather(
                *(
                    self._move(instance, f"its node {node.name} is being drained")
                    for instance, node in node_by_instance.items()
                    if not self._services[instance].local_mounts
                )
            )
            return

        has_single_version = len({instance.version.number for instance in node_by_instance}) == 1
        if (
            not has_single_version
            or self._is_starting()
            or any(
                instance.phase not in (InstancePhase.SERVING, InstancePhase.STOPPING)
                for instance in self._services
                if not instance.identity.is_job
            )
        ):
            return  # Wait for other changes to finish.

        is_due = (
            self._rebalance_at is not None and now >= self._rebalance_at and not self._get_suspect_nodes()
        )
        moves: list[tuple[Instance, Reason]] = []
        for process in sorted({instance.identity.process for instance in node_by_instance}):
            of_type = {
                instance: node
                for instance, node in node_by_instance.items()
                if instance.identity.process == process
            }

            # A worker may be in the middle of a job, which an even distribution is not worth.
            moves += self._plan_moves(of_type, should_spread=is_due and process == WEB)

        # Each step moves at most one replica, so that the next one sees the result.
        for instance, reason in moves:
            if await self._may_move(instance, reason):
                await self._move(instance, reason)
                return

        # The moves that remain are tried again, because the user may follow the remedy.
        planned = dict(moves)
        self._warnings = {
            instance: found for instance, found in self._warnings.items() if instance in planned
        }
        if moves:
            self._retry_at = self._clock() + DATA_CHECK_INTERVAL_SECONDS
        if is_due and not any(reason.code is ReasonCode.REBALANCED for reason in planned.values()):
            self._rebalance_at = None

    def _plan_moves(
        self, node_by_instance: Mapping[Instance, SwarmNode], *, should_spread: bool
    ) -> list[tuple[Instance, Reason]]:
        """Return the instances of one process type that could move next, and why. The best comes first."""
        if any(self._services[instance].local_mounts for instance in node_by_instance):
            misplaced = self._find_misplaced(node_by_instance)
            return [misplaced] if misplaced else []

        placement = [*next(iter(node_by_instance)).version.spec.placement, *exclude_nodes(self._excluded)]
        used = [node.id for node in node_by_instance.values()]

        moves: list[tuple[Instance, Reason]] = []
        sources: set[str] = set()
        while move := plan_next_move(
            self._nodes, placement, used, should_spread=should_spread, skipped=sources
        ):
            source, target = move
            reason = (
                Reason(f"its node {source.name} is being emptied", ReasonCode.NODE_EVACUATED)
                if source.has_drain_label
                else Reason(f"the node {target.name} has fewer replicas", ReasonCode.REBALANCED)
            )
            moves += [(instance, reason) for instance, node in node_by_instance.items() if node is source]
            sources.add(source.id)
        return moves

    async def _may_move(self, instance: Instance, reason: Reason) -> bool:
        """Return whether a move would discard no data. Otherwise, keep a warning about the instance."""
        # The operator has ordered the move of a volume, and the replica must not keep using the old copy.
        if self._find_data_loss is None or reason.code is ReasonCode.VOLUME_MOVED:
            return True

        # Some nodes can never be inspected. But a failed check does not refute data that was found earlier.
        ignore_unreadable = instance not in self._warnings
        loss = await self._find_data_loss(instance, ignore_unreadable)
        if loss is None:
            self._warnings.pop(instance, None)
            return instance.phase is InstancePhase.SERVING  # It may have been replaced during the check.

        hostname = instance.identity.hostname
        warning = BackendWarning(
            f"a move of {hostname} could discard data",
            f"{hostname} is not moved, although {reason}: {loss.summary}",
            Remedies(*loss.remedies),
        )
        if instance not in self._warnings:
            log.warning(
                warning.title,
                code=LogCode.REPLICA_MOVE_REFUSED,
                replica=hostname,
                reason=warning.problem,
                remedy=warning.remedy,
            )
        self._warnings[instance] = warning
        return False

    def _find_misplaced(
        self, node_by_instance: Mapping[Instance, SwarmNode]
    ) -> tuple[Instance, Reason] | None:
        """Return an instance that still uses a copy of a volume that the operator has given up, and why."""
        for instance, node in node_by_instance.items():
            user = format_user(self._fleet, instance.identity)
            for record in select_needed(self._volumes, self._services[instance].local_mounts, user):
                if record.node_id != node.id:
                    reason = describe_places([record], self._nodes)
                    return instance, Reason(reason, ReasonCode.VOLUME_MOVED)
        return None

    def _map_instances_to_nodes(self) -> dict[Instance, SwarmNode]:
        """Return the node of each serving instance."""
        return {
            instance: self._nodes[service.node_id]
            for instance, service in self._services.items()
            if instance.phase is InstancePhase.SERVING and service.node_id in self._nodes
        }

    async def _move(self, instance: Instance, reason: str) -> None:
        service = self._services.get(instance)
        source = service.node_id if service else ""

        try:
            with instance.moving(reason):
                await self._restart(instance.identity.hostname)
        except BackendError as error:
            if not instance.exited.done():  # An exited instance is replaced as usual.
                self._record_failure(instance, str(error))
        except LoadBalancerError as error:  # A deployment is running, or the replica is being removed.
            log.debug(
                "replica move deferred",
                code=LogCode.REPLICA_MOVE_DEFERRED,
                replica=instance.identity.hostname,
                reason=str(error),
            )
        else:
            successors = [
                self._services[other]
                for other in self._map_instances_to_nodes()
                if other.identity == instance.identity
            ]

            if any(successor.force_update for successor in successors):
                self._record_failure(
                    instance, "the chosen node cannot run the replica, so the Swarm chose another"
                )
            elif any(successor.node_id == source for successor in successors):
                self._record_failure(instance, "no other node could take the replica")
            else:
                log.info(
                    "replica moved",
                    code=LogCode.REPLICA_MOVED,
                    replica=instance.identity.hostname,
                    reason=reason,
                    reason_code=Reason.from_source(reason).code,
                )

    def _record_failure(self, instance: Instance, reason: str) -> None:
        delay = backoff_delay(INITIAL_BACKOFF_SECONDS, self._failures, MAX_BACKOFF_SECONDS)
        self._failures, self._retry_at = self._failures + 1, self._clock() + delay
        log.warning(
            "replica move failed",
            code=LogCode.REPLICA_MOVE_FAILED,
            replica=instance.identity.hostname,
            reason=reason,
            again_in=delay,
        )
