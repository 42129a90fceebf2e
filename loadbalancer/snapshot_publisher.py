"""Publishes routing snapshots to the proxy, and notifies subscribers of changes.

A snapshot is an immutable view of the replicas (upstreams) that can receive a service's requests. Pausing a
service replaces its snapshot with one that selects no upstream. The pause feature therefore adds no
per-request cost, and paused requests queue like any others that wait for a replica. A pause expires
automatically, whereas maintenance mode does not.

Like `config`, this module belongs to neither the control plane nor the data plane. It passes data from the
first to the second, and neither may import the other.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from loadbalancer.routing.snapshot import Snapshot
from loadbalancer.routing.static_plan import StaticPlan


class SnapshotPublisher:
    """Holds one service's current routing snapshot, and applies pauses and maintenance mode to it. Implements
    `SnapshotSource`.

    Args:
        snapshot: The initial snapshot.
        expects_upstream: Returns whether a replica is expected to become available soon.
        on_wait: An optional callback that runs when a request starts waiting for a replica.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        expects_upstream: Callable[[], bool],
        on_wait: Callable[[], None] | None = None,
    ) -> None:
        self.snapshot = snapshot
        self._unpaused = snapshot
        """The snapshot to restore when a pause ends."""
        self._static = snapshot.static
        self._has_web = snapshot.has_web
        self._pause_timer: asyncio.TimerHandle | None = None
        self._expects_upstream = expects_upstream
        self.asleep = False
        """Whether the service is scaled to zero or still starting again from zero. A queued request triggers
        that start.
        """
        self.on_change: list[Callable[[], None]] = []
        """Called after each snapshot change."""
        self._on_wait = on_wait
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def expects_upstream(self) -> bool:
        """Whether a replica is expected to become available soon, so that a request should wait instead of
        failing.
        """
        return self.asleep or self._expects_upstream()

    def mark_asleep(self) -> None:
        """Mark the service as scaled to zero until a snapshot with an upstream is published."""
        self.asleep = True

    def request_waits(self) -> None:
        """Call the `on_wait` callback, if any, because a request has started waiting for a replica."""
        if self._on_wait is not None:
            self._on_wait()

    def publish(self, snapshot: Snapshot) -> None:
        """Atomically replace the snapshot. An active pause, the static files and `has_web` are kept."""
        if self._static is not snapshot.static or self._has_web != snapshot.has_web:
            snapshot = replace(snapshot, static=self._static, has_web=self._has_web)
        self._unpaused = snapshot
        if snapshot.upstreams:
            self.asleep = False
        current = self.snapshot
        self._set_snapshot(
            snapshot.pause(current.paused_until, maintenance=current.maintenance)
            if current.paused
            else snapshot
        )

    def publish_static(self, plan: StaticPlan | None) -> None:
        """Atomically switch the static files that the service serves."""
        if plan != self._static:
            self._static = plan
            self.publish(self._unpaused)

    def publish_has_web(self, *, has_web: bool) -> None:
        """Publish whether the running version has a web process."""
        if has_web != self._has_web:
            self._has_web = has_web
            self.publish(self._unpaused)

    def pause(self, until: float, on_expiry: Callable[[], None] = lambda: None) -> None:
        """Stop forwarding requests until a deadline, or until `resume` is called.

        Args:
            until: The deadline in event loop time. It replaces that of an earlier pause.
            on_expiry: Called if the pause expires, but not if `resume` ends it.
        """

        def expire() -> None:
            self.resume()
            on_expiry()

        self._cancel_pause_timer()
        self._pause_timer = asyncio.get_running_loop().call_at(until, expire)
        self._set_snapshot(self._unpaused.pause(until))

    def start_maintenance(self) -> None:
        """Enter maintenance mode, which rejects all requests until `resume` is called. Maintenance mode
        replaces any active pause.
        """
        self._cancel_pause_timer()
        if not self.snapshot.maintenance:
            self._set_snapshot(self._unpaused.pause(0.0, maintenance=True))

    def resume(self) -> None:
        """End the pause or maintenance mode, if either is active."""
        self._cancel_pause_timer()
        if self.snapshot.paused:
            self._set_snapshot(self._unpaused)

    def _cancel_pause_timer(self) -> None:
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None

    def _set_snapshot(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        changed, self._changed = self._changed, asyncio.get_running_loop().create_future()
        changed.set_result(None)
        for callback in self.on_change:
            callback()

    async def next_snapshot(self) -> None:
        """Wait until the next snapshot is published."""
        await asyncio.shield(self._changed)


class SnapshotSwitch:
    """A `SnapshotSource` that relays the routing snapshots of whichever `SnapshotPublisher` is currently
    selected.

    The proxy reads from the same switch for the lifetime of the process. While this load balancer is the
    leader, the snapshots come from its own fleet. While it is a standby, they come from a publisher that
    mirrors the leader.

    Args:
        publisher: The publisher that is selected at first.
    """

    def __init__(self, publisher: SnapshotPublisher) -> None:
        self.snapshot = publisher.snapshot
        self.on_change: list[Callable[[], None]] = []
        """Called after each snapshot change."""
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._selected = publisher
        self._source = publisher
        """The publisher that the current snapshot came from. It differs from `_selected` until a newly
        selected publisher's first snapshot is used.
        """
        publisher.on_change.append(self._update)

    @property
    def expects_upstream(self) -> bool:
        """Whether a replica is expected to become available soon, so that a request should wait instead of
        failing.
        """
        return self._selected.expects_upstream

    @property
    def asleep(self) -> bool:
        """Whether the service is scaled to zero or still starting again from zero."""
        return self._selected.asleep

    def select(self, publisher: SnapshotPublisher) -> None:
        """Switch to another snapshot publisher. If the new publisher has nothing to serve yet, keep the
        current snapshot until it publishes a new one.
        """
        if publisher is self._selected:
            return
        self._selected.on_change.remove(self._update)
        self._selected = publisher
        publisher.on_change.append(self._update)
        snapshot = publisher.snapshot
        if snapshot.upstreams or snapshot.maintenance or snapshot.static or not snapshot.has_web:
            self._update()

    def request_waits(self) -> None:
        """Tell the selected publisher that a request has started waiting for a replica."""
        self._selected.request_waits()

    async def next_snapshot(self) -> None:
        """Wait until the snapshot changes."""
        await asyncio.shield(self._changed)

    async def wait_until_released(self, publisher: SnapshotPublisher) -> None:
        """Wait until the current snapshot no longer comes from `publisher`."""
        while self._source is publisher:
            await self.next_snapshot()

    def _update(self) -> None:
        self.snapshot = self._selected.snapshot
        self._source = self._selected
        changed, self._changed = self._changed, asyncio.get_running_loop().create_future()
        changed.set_result(None)
        for callback in self.on_change:
            callback()
