"""Client queries and updates with causal consistency.

A query waits until the replica has every update that the client has seen. An update is acknowledged once
enough replicas have it. The base classes are in `gossip`, `joining` and `fault_injection`.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from server.cluster.endpoints import endpoint
from server.lazy.errors import ReplicaBehindError
from server.lazy.messages import ExecutedId
from server.replicated.fault_injection import FaultInjectionNode
from server.replicated.gossip import Pull
from server.replicated.joining import JoiningNode
from server.replicated.progress import GetProgress, Progress

FETCH_DELAY_SECONDS = 0.02
"""Seconds to wait for missing updates, which are usually in transit, before requesting them."""

MAX_REPORTED_REFUSALS = 50
MAX_REPORTED_ID_LENGTH = 64


class UnderReplicatedError(Exception):
    """An update did not reach the required number of replicas in time. It may still take effect later."""


class ReplicatedNode(FaultInjectionNode, JoiningNode):
    """A node that serves client queries and updates. See `GossipNode` for the other arguments.

    Args:
        wall_clock: Returns the Unix time in seconds, by which concurrent updates are ordered. Without it,
            they are ordered by a plain Lamport clock.
    """

    def __init__(self, *args: Any, wall_clock: Callable[[], float] = lambda: 0, **options: Any) -> None:
        super().__init__(*args, **options)
        self._wall_clock = wall_clock
        self._is_fetching = False
        self._refusals: deque[tuple[str, str]] = deque(maxlen=MAX_REPORTED_REFUSALS)

    async def update(self, id: str, label: Mapping[str, int], decide: Callable[[], Any]) -> ExecutedId:
        """Perform an update and wait until `faults` + 1 members have it.

        Args:
            id: Id that all retries of the client's call share, or "" if the call is not deduplicated.
            label: Vector timestamp of the updates that the client has seen.
            decide: Builds the update or raises an error. It is called once this replica has applied all
                updates in `label`, and is skipped for a retry.

        Returns:
            The applied update, or the original update if this is a retry.

        Raises:
            ReplicaBehindError: The replica could not fetch all updates in the label.
            UnderReplicatedError: The update did not get enough copies in time.
        """
        await self.catch_up(label)
        executed = self.replica.ids.get(id) if id else None
        if executed is None:
            # A replica that is cut off counts its pending updates alone. By that count, one of them could
            # overwrite what the same user has since written elsewhere, so the clock keeps up with real time.
            self.replica.advance_clock(int(self._wall_clock() * 1_000_000))
            executed = self.replica.accept(decide(), id, label, self.now())
            self._notify_changed()
            for other in self.others:
                self._start_gossip(other, {})
        await self._wait_until_replicated(executed)
        return executed

    async def _wait_until_replicated(self, executed: ExecutedId) -> None:
        if self.replica.applied(executed):
            return
        applied = self._wait_until(lambda: self.replica.applied(executed))
        try:
            if not await self._wait_with_timeout(applied, self.patience):
                raise UnderReplicatedError
        finally:
            self._cancel_wait(applied)

    async def prepare_query(self, resource: str, label: Mapping[str, int], *, may_fetch: bool = True) -> None:
        """Wait until a client with this label may read `resource`. See `catch_up` for the details."""
        await self.catch_up(label, may_fetch=may_fetch)

    async def catch_up(self, label: Mapping[str, int], *, may_fetch: bool = True) -> None:
        """Wait until every update that a client has seen is applied here, fetching any that are missing.

        Args:
            may_fetch: If false, the replica waits for gossip to bring the updates.

        Raises:
            ReplicaBehindError: Updates in `label` are still missing after the timeout (`patience`).
        """
        if self.replica.has(label):
            return
        arrived = self._wait_until(lambda: self.replica.has(label))
        deadline = self.now() + self.patience
        wait = FETCH_DELAY_SECONDS
        try:
            while not await self._wait_with_timeout(arrived, min(wait, deadline - self.now())):
                if self.now() >= deadline:
                    raise ReplicaBehindError(self.replica.missing(label))

                # Only the peers can confirm that no gossip will ever come from an unknown replica.
                if may_fetch or self.replica.unknown(label):
                    await self._fetch_missing(label)
                wait = 0.2
        finally:
            self._cancel_wait(arrived)

    async def _fetch_missing(self, label: Mapping[str, int]) -> None:
        """Request missing updates from all peers.

        If all peers respond, stop waiting for updates from any replica in `label` that is still unknown.
        """
        if self._is_fetching:
            return
        self._is_fetching = True
        try:
            own_timestamp = self.replica.log.ends
            pulls = await self.wait_all([self.ask(other, Pull(own_timestamp), 1.0) for other in self.others])
        finally:
            self._is_fetching = False
        for pulled in pulls:
            if pulled is not None:
                self._take(pulled.gossip)
        if all(pulled is not None for pulled in pulls):
            for part in self.replica.unknown(label):
                self.replica.give_up(part)
        self._notify_changed()

    def record_refusal(self, request_id: str, code: str) -> None:
        """Remember a refused request for `Progress`. After a retry, its client sees only who served it."""
        self._refusals.append((request_id[:MAX_REPORTED_ID_LENGTH], code))

    @endpoint(GetProgress)
    def report_progress(self, message: GetProgress, sender: str) -> Progress:
        """Respond with this replica's status and timestamps."""
        row = self.replica.row()
        applied = dict(self.replica.value_timestamp)
        return Progress(
            self.status, self.stage.value, row.timestamp, applied, row.folded, dict(self._refusals)
        )

    async def collect_progress(self, key: tuple[str, ...] = ()) -> dict[str, Progress]:
        """Return the progress of this replica and of each peer that responds, by id. See `GetProgress`."""
        others = self.others
        responses = await self.wait_all([self.ask(other, GetProgress(key)) for other in others])

        reports = {id: report for id, report in zip(others, responses, strict=True) if report is not None}
        reports[self.id] = self.report_progress(GetProgress(key), self.id)
        return reports
