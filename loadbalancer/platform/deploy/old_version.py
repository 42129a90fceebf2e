"""Starts the old version for a comparison, if the new one fails after a restart of the load balancer.

Until an edit has failed, a stopped old version does no work. `cold_start` enforces that rule, so nothing here
can give that version a request. It serves only if the deployment had already begun beside it.

If a start or a page fails, only the old version can tell a broken edit from an outage. If it becomes ready,
the new version gets one more attempt, which decides. Otherwise, the two alternate until one of them starts.
"""

import asyncio

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.reason_codes import Reason

MAX_RETRY_SECONDS = 5.0
"""The longest backoff after both versions have failed. The usual one grows twice in each round."""

log = structlog.get_logger(__name__)


class OldVersionStarter:
    """Lets the old version of one deployment show whether it does any better than the new one."""

    def __init__(
        self,
        replica_set: ReplicaSet,
        old: ServiceVersion,
        new: ServiceVersion,
        *,
        is_cold_start: bool = False,
    ) -> None:
        self._replica_set = replica_set
        self._old = old
        self._new = new
        self._is_cold_start = is_cold_start

        self._started = {replica for replica in replica_set.all_members() if replica.serving_instance}
        """The replicas that have been ready since the restart, in either version."""
        self._returned: set[Replica] = set()
        """The replicas that are trying the old version."""
        self._new_failures: dict[Replica, Reason] = {}
        """Why each of them could not start the new version."""

        self._is_requested = False
        self._has_started_for_check = False
        self._finished = asyncio.Event()

    async def step(self) -> bool:
        """Start the old version if the page check has asked for it. Return whether the rollout must wait."""
        if self.is_check_waiting and not self._has_started_for_check:
            await self._start_for_check()

        # An instance is not promoted in a cold start, nor beside a version with other request settings.
        stays_ready = self._is_cold_start or any(web.serving_instance for web in self._replica_set.members())
        for replica in list(self._returned):
            if replica.serving_instance or (stays_ready and self._find_ready_instance(replica)):
                self.record_up(replica)

        return any(replica.should_run for replica in self._returned)

    async def keep_in_reserve(self) -> None:
        """Let the new version start beside the ready old instances, which a check or a rollback needs."""
        if self._replica_set.options.copies_state:
            return  # Its peers would take an instance in reserve for one that has left.

        async with self._replica_set.lock.write():
            for replica in self._replica_set.members():
                if instance := self._find_ready_instance(replica):
                    replica.keep_in_reserve(instance)
                    self._replica_set.set_target(replica, self._new)

    def _find_ready_instance(self, replica: Replica) -> Instance | None:
        for instance in replica.instances:
            if instance.phase is InstancePhase.READY and instance.version.number == self._old.number:
                return instance
        return None

    # Failed starts

    def record_up(self, replica: Replica) -> None:
        self._started.add(replica)
        self._returned.discard(replica)

    def excuse_failure(self, replica: Replica) -> bool:
        """Choose the next version of a replica that has gone down. Return False if the rollout has to judge
        the failure instead. The caller must hold the replica set's lock.
        """
        if replica in self._returned:
            retry_at = min(replica.next_start_at, asyncio.get_running_loop().time() + MAX_RETRY_SECONDS)
            self._returned.remove(replica)
            self._replica_set.set_target(replica, self._new)
            replica.delay_start(retry_at)

            # The replica shows the new version's number again, so it must not show the old version's error.
            if failure := self._new_failures.pop(replica, None):
                replica.explain(failure.wrap(suffix=f"; version {self._old.number} did not start either"))
            return True

        # The web replicas show whether there is an outage, so their workers need no comparison.
        if replica.is_worker and (web := self._replica_set.members()):
            return self._started.isdisjoint(web)

        # An old version that was up only briefly has proved nothing.
        if replica.failed_version.number != self._new.number:
            self._started.discard(replica)
            return False

        if replica in self._started or replica.identity.process not in self._old.spec.process_types:
            return False

        log.info(
            "the new version does not start; starting the old version to compare",
            code=LogCode.START_COMPARING,
            replica=replica.hostname,
            version=self._old.number,
        )
        self._new_failures[replica] = Reason.from_source(replica.reason or "")
        self._return_to_old(replica)
        return True

    def _return_to_old(self, replica: Replica) -> None:
        self._returned.add(replica)
        self._replica_set.set_target(replica, self._old)

    # Failed pages

    @property
    def is_check_waiting(self) -> bool:
        """Whether the page check has asked for the old version, and waits for `finish`."""
        return self._is_requested and not self._finished.is_set()

    async def request(self) -> bool:
        """Give the old version a single attempt, and wait for its end. Return False if it had already ended.

        The instance that is being checked normally makes way for the old version, which cancels this call.
        """
        if self._finished.is_set() or not self._old.spec.has_web:
            return False

        self._is_requested = True
        await self._finished.wait()
        return True

    async def _start_for_check(self) -> None:
        log.info(
            "a page of the new version fails; starting the old version to compare",
            code=LogCode.PAGE_CHECK_COMPARING,
            version=self._old.number,
        )
        async with self._replica_set.lock.write():
            self._has_started_for_check = True
            for replica in self._replica_set.members():
                if replica.reserve_instance is None:
                    self._return_to_old(replica)

    def finish(self) -> None:
        """Let the page check continue."""
        self._finished.set()
