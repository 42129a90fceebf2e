"""The counts of the control plane agree with those of a proxy process, after any sequence of events."""

import itertools
import random
from collections.abc import Callable

from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.config.settings import Settings
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.workers import messages
from loadbalancer.workers.rotation_follower import RotationFollower
from loadbalancer.workers.upstream_leases import ServiceLeases
from tests.unit.fleet.fakes import advance_time, run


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


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["rotate", "begin", "end", "fail", "refuse", "report"]), st.integers(0, 1 << 16)
    ),
    max_size=60,
)


class WorkerRig:
    """A proxy process's follower and the control plane's leases of this proxy process, connected without
    sockets.
    """

    def __init__(self) -> None:
        self.fleet, self.total = FakePublisher(), ServiceMetrics()
        options = Settings.model_validate({"policy": "round-robin", "workers": 2})
        self.leases = ServiceLeases(self.fleet, self.total)
        self.counted = ServiceMetrics()
        self.follower = RotationFollower(options, self.counted, self.receive)
        self.known: list[Upstream] = []
        self.refused: list[str] = []
        self.failed: list[tuple[str, int]] = []

    def receive(self, message: messages.ControlMessage) -> None:
        """Deliver a message from the proxy process to the control plane."""
        notice = messages.WORKER_MESSAGE_ADAPTER.validate_json(messages.encode_message(message))
        if isinstance(notice, messages.WorkerReport):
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
        self.fleet.snapshot = self.fleet.make(members)
        self.send_rotation()

    def first(self) -> Upstream:
        """Put replicas in rotation, and return the first as the proxy process knows it."""
        choices = itertools.count()
        while not self.fleet.snapshot.upstreams:
            self.rotate(next(choices))
        return self.follower.publisher.snapshot.upstreams[0]

    def _make(self, hostname: str, number: int) -> Upstream:
        upstream = Upstream(hostname, number, "127.0.0.1", 1)
        upstream.on_refusal = lambda: self.refused.append(hostname)
        upstream.on_failure = lambda row: self.failed.append((hostname, row))
        self.known.append(upstream)
        return upstream


class Requests:
    """The requests in flight in the proxy process of a pair, and the number of results."""

    def __init__(self, pair: WorkerRig) -> None:
        self._pair = pair
        self.in_flight: list[Upstream] = []
        self.successes = self.failures = self.refusals = 0

    def begin(self) -> None:
        upstream = self._pair.follower.publisher.snapshot.pick("key")
        if upstream is not None:
            upstream.acquire()
            self._pair.counted.in_flight += 1
            self.in_flight.append(upstream)

    def end(self, choice: int, status: int) -> None:
        upstream = self.in_flight.pop(choice % len(self.in_flight))
        upstream.record_answer(status)
        upstream.release()
        self._pair.counted.in_flight -= 1
        self._pair.counted.record_request(upstream.hostname, status, 0.01)
        self.successes += status < 500
        self.failures += status >= 500

    def refuse(self, choice: int) -> None:
        self.in_flight[choice % len(self.in_flight)].record_refusal()
        self.refusals += 1

    def step(self, step: str, choice: int) -> None:
        if step == "rotate":
            self._pair.rotate(choice)
        elif step == "begin":
            self.begin()
        elif step == "report":
            self._pair.follower.report(0)
        elif self.in_flight and step == "refuse":
            self.refuse(choice)
        elif self.in_flight:
            self.end(choice, 200 if step == "end" else 500)


@given(STEPS)
def test_counts_agree_after_any_events(steps: list[tuple[str, int]]) -> None:
    async def main() -> None:
        pair = WorkerRig()
        requests = Requests(pair)
        for step, choice in steps:
            requests.step(step, choice)
            await advance_time(0)
        pair.follower.report(0)
        await advance_time(0)
        assert pair.total.in_flight == len(requests.in_flight)
        assert sum(upstream.in_flight for upstream in pair.known) == len(requests.in_flight)
        assert sum(upstream.successes for upstream in pair.known) == requests.successes
        assert sum(upstream.failures for upstream in pair.known) == requests.failures
        assert len(pair.refused) == requests.refusals
        assert len(pair.failed) <= requests.failures, "a success in the same report hides failures before it"
        present = set(pair.fleet.snapshot.upstreams)
        busy = {upstream.hostname for upstream in requests.in_flight}
        for upstream in pair.known:
            latest = [one for one in pair.known if one.hostname == upstream.hostname][-1]
            leased = upstream in present or (upstream is latest and upstream.hostname in busy)
            assert upstream.busy == leased, "the worker has a lease while it may use the upstream"

        while requests.in_flight:
            requests.end(0, 200)
        pair.fleet.snapshot = pair.fleet.make(())
        pair.send_rotation()
        await advance_time(0)
        assert not any(upstream.busy for upstream in pair.known)
        assert pair.total.in_flight == 0
        total = sum(sum(latency) for _, _, latency, _ in pair.total.take_counts().requests)
        assert total == requests.successes + requests.failures

    run(main())


def test_reports_consecutive_failures_immediately() -> None:
    async def main() -> None:
        pair = WorkerRig()
        upstream = pair.first()
        for _ in range(3):
            upstream.record_failure()
        await advance_time(0)
        assert [row for _, row in pair.failed] == [1, 2, 3]
        upstream.record_answer(200)
        upstream.record_failure()
        await advance_time(0)
        assert pair.failed[-1][1] == 1

    run(main())


def test_worker_exit_releases_leases() -> None:
    async def main() -> None:
        pair = WorkerRig()
        upstream = pair.first()
        upstream.acquire()
        pair.counted.in_flight += 1
        pair.follower.report(0)
        assert pair.total.in_flight == 1
        pair.leases.release_all()
        assert not any(known.busy for known in pair.known)
        assert pair.total.in_flight == 0

    run(main())


def test_returning_replica_keeps_in_flight_count() -> None:
    """In-flight requests count toward `--max-concurrency` and the choice of the least busy replica."""

    async def body() -> None:
        pair = WorkerRig()
        ejected = Upstream("Server-1", 1, "fake", 1)
        pair.fleet.snapshot = pair.fleet.make((ejected,))
        pair.send_rotation()
        (seen,) = pair.follower.publisher.snapshot.upstreams
        seen.acquire()
        for members in ((), (ejected,)):
            pair.fleet.snapshot = pair.fleet.make(members)
            pair.send_rotation()
            await advance_time(0.1)
        assert pair.follower.publisher.snapshot.upstreams[0].in_flight == 1
        pair.follower.report(0)
        assert ejected.in_flight == 1
        seen.release()
        pair.follower.report(0)
        assert ejected.in_flight == 0
        assert ejected.busy, "the worker may still use it"

    run(body())


async def test_protocol_comes_from_snapshot_or_options() -> None:
    """A leader from an earlier release does not send the protocol to a standby."""
    pair = WorkerRig()
    replicas = [Upstream(f"Server-{number}", number, "fake", number, http2=number == 2) for number in (1, 2)]
    pair.fleet.snapshot = pair.fleet.make(replicas)
    rotation = pair.leases.get_changed_rotation()
    assert rotation is not None
    silent = {"members": {"__all__": {"http2"}}}
    earlier = messages.RotationUpdate.model_validate(rotation.model_dump(exclude=silent))
    for protocol, told, expected in (
        ("http1", rotation, [False, True]),
        ("h2c", rotation, [False, True]),
        ("http1", earlier, [False, False]),
        ("h2c", earlier, [True, True]),
    ):
        options = Settings.model_validate({"policy": "round-robin", "upstream_protocol": protocol})
        follower = RotationFollower(options, ServiceMetrics(), lambda message: None)
        follower.follow(told)
        assert [one.http2 for one in follower.publisher.snapshot.upstreams] == expected


def test_tunnels_close_after_drain_timeout() -> None:
    async def body() -> None:
        pair = WorkerRig()
        leaving = Upstream("Server-1", 1, "fake", 1)
        pair.fleet.snapshot = pair.fleet.make((leaving,))
        pair.send_rotation()
        (seen,) = pair.follower.publisher.snapshot.upstreams
        ended: list[str] = []
        seen.acquire()
        seen.on_overdue.add(lambda: ended.append("tunnel"))
        pair.fleet.snapshot = pair.fleet.make(())
        pair.send_rotation()
        assert not ended, "it has its time"
        leaving.expire()
        pair.send_rotation()
        pair.send_rotation()
        assert ended == ["tunnel"]
        seen.release()
        await advance_time(0.1)
        assert not leaving.leases

    run(body())
