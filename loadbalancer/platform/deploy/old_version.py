"""Starts the old version of a deployment if a page check needs it after a restart of the load balancer.

A restart starts the new version first. That is quick, and the old options may be the reason for the restart.
But if a page fails, only the old version can tell a broken edit from an outage. The web replicas then return
to that version once, and the rollout continues from there like any other.
"""

import asyncio

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet

log = structlog.get_logger(__name__)


class OldVersionStarter:
    """Gives the old version of one deployment a single attempt to start."""

    def __init__(self, replica_set: ReplicaSet, old: ServiceVersion, new: ServiceVersion) -> None:
        self._replica_set = replica_set
        self._old = old
        self._new = new

        self._is_requested = False
        self._returned: list[Replica] | None = None
        self._finished = asyncio.Event()

    @property
    def is_pending(self) -> bool:
        """Whether the rollout must wait for the old version."""
        return self._is_requested and not self._finished.is_set()

    async def request(self) -> bool:
        """Ask for the attempt, and wait for its end. Return False if it had already ended.

        The instance that is being checked normally makes way for the old version, which cancels this call.
        """
        if self._finished.is_set():
            return False

        self._is_requested = True
        await self._finished.wait()
        return True

    async def step(self) -> bool:
        """Advance the attempt, and return whether the old version serves or has failed on every replica."""
        async with self._replica_set.lock.write():
            if self._returned is None:
                log.info(
                    "a page of the new version fails; starting the old version to compare",
                    code=LogCode.PAGE_CHECK_COMPARING,
                    version=self._old.number,
                )
                self._returned = self._replica_set.members()
                self._set_targets(self._returned, self._old)

            replicas = [replica for replica in self._returned if replica.should_run]
            if any(replica.serving_instance for replica in replicas):
                return True
            if not all(replica.failure for replica in replicas):
                return False

            # The rollout would wait for a second failure, while nothing serves.
            self._set_targets(replicas, self._new)
            return True

    def finish(self) -> None:
        """Let the page check and the rollout continue."""
        self._finished.set()

    def _set_targets(self, replicas: list[Replica], version: ServiceVersion) -> None:
        for replica in replicas:
            self._replica_set.set_target(replica, version)
