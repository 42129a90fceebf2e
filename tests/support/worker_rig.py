"""Runs the control plane's side of proxy processes in memory."""

import itertools
import random
from collections.abc import Callable

from loadbalancer.config.settings import Settings
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.workers import messages
from loadbalancer.workers.rotation_follower import RotationFollower
from loadbalancer.workers.upstream_leases import ServiceLeases


class FakePublisher:
    """Publishes snapshots."""

    expects_upstream = True
    asleep = False

    def __init__(self) -> None:
        self.make = snapshot_maker("round-robin", "default", 0, random.Random(1))
        self.snapshot = self.make(())
        self.on_change: list[Callable[[], None]] = []

    def request_waits(self) -> None:
        raise AssertionError("no service sleeps in this test")

    async def next_snapshot(self) -> None:
        raise AssertionError("no request waits in this test")


class WorkerRig:
    """A proxy process's follower and the control plane's leases of this proxy process, connected without
    sockets.
    """

    def __init__(self) -> None:
        self.pool, self.total = FakePublisher(), ServiceMetrics()
        options = Settings.model_validate({"policy": "round-robin", "workers": 2})
        self.leases = ServiceLeases(self.pool, self.total)
        self.counted = ServiceMetrics()
        self.follower = RotationFollower(options, self.counted, self.receive)
        self.known: list[Upstream] = []
        self.refused: list[str] = []
        self.failed: list[tuple[str, int]] = []

    def receive(self, message: messages.ControlMessage) -> None:
        """Deliver a message from the proxy process to the control plane."""
        notice = messages.PROXY_MESSAGE_ADAPTER.validate_json(messages.encode_message(message))
        if isinstance(notice, messages.ProxyProcessReport):
            self.leases.apply_report(notice)
        elif isinstance(notice, messages.LeaseEnded):
            self.leases.release(notice.id)

    def send_rotation(self) -> None:
        """Pass the rotation to the proxy process, if the rotation has changed."""
        if (rotation := self.leases.get_changed_rotation()) is not None:
            command = messages.COMMAND_ADAPTER.validate_json(messages.encode_message(rotation))
            assert isinstance(command, messages.RotationUpdate)
            self.follower.follow(command)

    def rotate(self, choice: int) -> None:
        """Put some of the known replicas in rotation, and perhaps a new one, up to six in all."""
        rng = random.Random(choice)
        latest = {upstream.hostname: upstream for upstream in self.known}
        members = [upstream for upstream in latest.values() if rng.random() < 0.6]
        if (
            members and rng.random() < 0.2
        ):  # another load balancer has taken over, or the replica has restarted
            members[0] = self._make(members[0].hostname, members[0].number)
        if rng.random() < 0.5 and len(latest) < 6:
            members.append(self._make(f"r{len(latest)}", len(latest) + 1))
        self.pool.snapshot = self.pool.make(members)
        self.send_rotation()

    def first(self) -> Upstream:
        """Put replicas in rotation, and return the first as the proxy process knows it."""
        choices = itertools.count()
        while not self.pool.snapshot.upstreams:
            self.rotate(next(choices))
        return self.follower.publisher.snapshot.upstreams[0]

    def _make(self, hostname: str, number: int) -> Upstream:
        upstream = Upstream(hostname, number, "127.0.0.1", 1)
        upstream.on_refusal = lambda: self.refused.append(hostname)
        upstream.on_failure = lambda row: self.failed.append((hostname, row))
        self.known.append(upstream)
        return upstream
