"""Tells the faults that a learner has clicked from real ones.

The story explains a clicked fault, so the dashboard's banner leaves it out. The pool, the log and
`loadbalancer status` report both kinds alike, except that they suspect no request of a clicked crash.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import count_missed_heartbeats
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.playground.faults import Fault
from loadbalancer.platform.status.diagnosis import DiagnosisInputs, ServiceStatus
from loadbalancer.telemetry.rates import SAMPLES_PER_MINUTE
from loadbalancer.util.clock_and_random import wall_time

AFTERMATH_SECONDS = 2.0
"""Requests that were under way can still fail for this long after a fault has ended."""


@dataclass(slots=True)
class _Clicks:
    """The clicks on one replica.

    Args:
        active: The faults that can still cause an event.
        ended_at: The Unix time at which the replica last recovered from one.
    """

    active: set[Fault] = field(default_factory=set)
    ended_at: float = 0.0


class ClickedFaults:
    """Knows the replicas whose latest trouble comes from a click.

    A replica is forgotten as soon as it fails in a way that its clicks cannot cause.
    """

    def __init__(self) -> None:
        self._clicks: WeakKeyDictionary[Replica, _Clicks] = WeakKeyDictionary()

    @property
    def hostnames(self) -> set[str]:
        return {replica.hostname for replica in self._clicks if replica.is_member}

    @property
    def has_visible_fault(self) -> bool:
        """Whether a replica with a clicked fault misses heartbeats or is out of rotation."""
        return any(
            count_missed_heartbeats(replica) > 0 or not replica.is_in_rotation
            for replica, clicks in self._clicks.items()
            if clicks.active and replica.is_member
        )

    @contextmanager
    def record(self, replica: Replica, fault: Fault) -> Iterator[None]:
        """Record a click before the block sends it, because the pool may notice a crash at once."""
        if fault == "none":
            yield
            self._end(replica)
            return

        is_first = replica not in self._clicks
        clicks = self._clicks.setdefault(replica, _Clicks())
        earlier = set(clicks.active)
        clicks.active.add(fault)
        try:
            yield
        except BaseException:
            clicks.active &= earlier
            if is_first:
                self._clicks.pop(replica, None)
            raise

    def end_all(self) -> None:
        """Note that all replicas have been healed."""
        for replica in self._clicks:
            self._end(replica)

    def clear(self) -> None:
        self._clicks.clear()

    def _end(self, replica: Replica) -> None:
        if (clicks := self._clicks.get(replica)) and clicks.active:
            clicks.active.clear()
            clicks.ended_at = wall_time()

    def attribute(self, event: str, replica: Replica, reason: str) -> Fault | None:
        """Follow an event of a replica. If it is a failure that a click has caused, return that fault."""
        clicks = self._clicks.get(replica)
        if clicks is None:
            return None

        if event in ("up", "readmitted"):
            clicks.ended_at = wall_time()
        elif event == "replaced":
            self._end(replica)

        causes = _list_possible_causes(event, replica, Reason.from_source(reason))
        if not causes:
            return None

        # The evidence for an ejection may be complete just before the learner heals the replica.
        if event == "ejected" and wall_time() < clicks.ended_at + AFTERMATH_SECONDS:
            return "fail"

        cause = next((fault for fault in causes if fault in clicks.active), None)
        if cause is None:
            del self._clicks[replica]
        elif event in ("down", "hung"):
            # The instance is gone, and its faults with it. Only a frozen one can live on beside a successor.
            clicks.active &= {"freeze"} - {cause}
            clicks.ended_at = wall_time()
        return cause

    def discount(self, inputs: DiagnosisInputs) -> DiagnosisInputs:
        """Return the inputs of a diagnosis without the trouble that the clicks have caused."""
        hostnames = self.hostnames
        inputs = replace(
            inputs,
            replica_problems=[each for each in inputs.replica_problems if each.hostname not in hostnames],
            suspects=[each for each in inputs.suspects if each.hostname not in hostnames],
        )

        # A request that found no replica has no hostname, so any broken replica explains it.
        failure = inputs.last_failure
        if failure and any(failure.replica in ("", name) for name in self.list_broken_since(failure.at)):
            inputs = replace(inputs, last_failure=None)

        if self.list_broken_since(wall_time() - SAMPLES_PER_MINUTE):
            recent_traffic = replace(inputs.recent_traffic, abandoned=0)
            inputs = replace(inputs, recent_traffic=recent_traffic, status_retries=0)

        if len(self.list_broken_since(wall_time())) >= inputs.desired > 0:
            wait_reason = None if inputs.wait_reason is ServiceStatus.BUSY else inputs.wait_reason
            inputs = replace(inputs, up=inputs.desired, wait_reason=wait_reason)
        return inputs

    def list_broken_since(self, since: float) -> list[str]:
        """Return the hostnames of the replicas that have suffered from a click after a Unix time."""
        return [
            replica.hostname
            for replica, clicks in self._clicks.items()
            if replica.is_member
            and (clicks.active or not replica.is_in_rotation or since < clicks.ended_at + AFTERMATH_SECONDS)
        ]

    def describe_state(self, state: ServiceStatus) -> str:
        """Return the banner's line for a service whose state is due to the clicks alone."""
        if not any(clicks.active for clicks in self._clicks.values()):
            return "Recovering from what you broke in the playground"
        if state.is_outage or state is ServiceStatus.BUSY:
            return "Not serving, because of what you broke in the playground"
        return "Affected by what you broke in the playground"


def _list_possible_causes(event: str, replica: Replica, reason: Reason) -> tuple[Fault, ...]:
    """Return the faults that can cause an event, or nothing if the event is no failure."""
    match event:
        case "down" if reason.code in (ReasonCode.HEALTH_CHECK_TIMEOUT, ReasonCode.STUCK):
            return ("freeze",)
        case "down":
            return ("crash",)
        case "hung":
            return ("freeze",)
        case "load" if replica.load is ReportedLoad.BUSY:
            return ("freeze",)
        case "ejected":
            return ("fail", "freeze", "slow")
        case _:
            return ()
