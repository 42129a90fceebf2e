"""Decides which response each request was owed, from the faults of the run.

The decision depends only on the settings and on what clients saw. It therefore holds for any generated or
simplified run, and no world needs a hand-written expectation.
"""

import math
from collections.abc import Mapping, Sequence
from enum import Enum
from itertools import pairwise

from analysis.simulation.checkers.history import HOLDS, Verdict, Violation, format_time
from analysis.simulation.clients import RequestOutcome, RequestRecord
from analysis.simulation.faults import ClockSkewFault, CrashFault, Fault, PartitionFault, PauseFault
from analysis.simulation.settings import STEPS_PER_SECOND, Settings

RESPONSE_STEPS = 10 * STEPS_PER_SECOND
"""Time within which a required response must arrive."""
RECOVERY_STEPS = 10 * STEPS_PER_SECOND
"""Time after the last change of the faults from which the network counts as stable."""
UNDISTURBED_GAP_STEPS = STEPS_PER_SECOND
"""Minimum time between two operations of an undisturbed run."""

ROUNDING_STEPS = 1e-4
"""Upper bound on the rounding error of a duration."""


class Need(Enum):
    """The nodes that an operation may depend on. It must succeed whenever its node can reach them."""

    ITSELF = "itself"
    MAJORITY = "majority"
    MAJORITY_WITH_N1 = "majority with n1"
    UNDISTURBED_MAJORITY = "undisturbed majority"
    ALL_BUT_ONE = "all but one"
    ALL = "all"

    def is_met(self, reachable: set[str], nodes: int) -> bool:
        """Whether the `reachable` nodes suffice in a cluster of `nodes` nodes."""
        majority = nodes // 2 + 1
        minimum = {Need.ITSELF: 1, Need.ALL: nodes, Need.ALL_BUT_ONE: max(nodes - 1, majority)}
        has_sequencer = self is not Need.MAJORITY_WITH_N1 or "n1" in reachable
        return has_sequencer and len(reachable) >= minimum.get(self, majority)


def check_availability(
    requests: Sequence[RequestRecord],
    settings: Settings,
    faults: Sequence[Fault],
    needs: Mapping[str, str],
    *,
    must_refuse: bool,
) -> Verdict:
    """Check that each request succeeded, or was refused, wherever the task requires it.

    Args:
        requests: The finished requests of all clients.
        needs: The `Need` of each kind of operation.
        must_refuse: Whether an operation whose need is not met must be refused.
    """
    for request in requests:
        is_success = request.outcome is RequestOutcome.SUCCEEDED
        need = Need(needs[request.kind])
        if is_success and need is Need.ITSELF and _is_slow_read(request, settings, faults):
            return Verdict(
                False,
                f"{request.node} waited before it responded to the read request at step "
                f"{format_time(request.sent)}, but a read must not wait",
            )
        if (is_success and not must_refuse) or not _is_binding(request, need, requests, settings, faults):
            continue
        reachable = _find_reachable_nodes(request, settings, faults)
        is_met = need.is_met(reachable, settings.nodes)
        if is_success if is_met else request.outcome is RequestOutcome.REFUSED or not must_refuse:
            continue
        what, code = {
            RequestOutcome.SUCCEEDED: ("completed", Violation.UNEXPECTED_SUCCESS),
            RequestOutcome.REFUSED: ("refused", Violation.UNEXPECTED_REFUSAL),
            RequestOutcome.TIMED_OUT: ("did not respond in time to", Violation.MISSING_RESPONSE),
        }[request.outcome]
        return Verdict(
            False,
            f"{request.node} {what} the {request.kind} request at step {format_time(request.sent)}, but had "
            f"to {'complete' if is_met else 'refuse'} it: {request.node} could reach {len(reachable)} of the "
            f"{settings.nodes} nodes, counting itself",
            code=code,
        )
    return HOLDS


def _is_slow_read(request: RequestRecord, settings: Settings, faults: Sequence[Fault]) -> bool:
    """Whether a request is a read that took longer than its two messages, although its node was running."""
    return (
        request.kind == "read"
        and settings.client_delay is not None
        and request.ended - request.sent > 2 * settings.client_delay + ROUNDING_STEPS
        and not any(_stops_or_slows(fault, request) for fault in faults if fault.at <= request.ended)
    )


def _is_binding(
    request: RequestRecord,
    need: Need,
    requests: Sequence[RequestRecord],
    settings: Settings,
    faults: Sequence[Fault],
) -> bool:
    """Whether the circumstances of a request oblige its node to a particular response."""
    if request.outcome is RequestOutcome.TIMED_OUT and settings.patience < RESPONSE_STEPS:
        return False
    started = [fault for fault in faults if fault.at <= request.ended]
    if any(_stops_or_slows(fault, request) for fault in started):
        return False
    has_message_faults = bool(settings.loss or settings.late or settings.reorder)
    if need is Need.ITSELF:
        return settings.client_delay is not None or not has_message_faults
    changes = [time for fault in started for time in _list_changes(fault, request.ended)]
    if need in (Need.ALL, Need.ALL_BUT_ONE):
        # That exercise delays no request beyond its timeout, and grants no time to recover from the crash.
        return all(time < request.sent for time in changes)
    if has_message_faults:
        changes.append(math.inf if settings.stable_from is None else settings.stable_from)
    if need is Need.UNDISTURBED_MAJORITY:
        return not (changes or settings.duplicate) and _are_apart(requests, request.ended)
    return all(time + RECOVERY_STEPS <= request.sent for time in changes)


def _stops_or_slows(fault: Fault, request: RequestRecord) -> bool:
    """Whether a fault that started before the request ended keeps its node from responding in time."""
    if isinstance(fault, ClockSkewFault):
        return fault.node == request.node and fault.factor < 1
    return (
        isinstance(fault, CrashFault | PauseFault)
        and fault.node == request.node
        and (fault.until is None or fault.until >= request.sent)
    )


def _list_changes(fault: Fault, now: float) -> list[float]:
    """Return the times up to `now` at which a fault disturbed the network."""
    if isinstance(fault, ClockSkewFault):
        return [] if fault.factor == 1 else [now]
    if fault.until is not None and fault.until <= now:
        return [fault.until]
    if isinstance(fault, CrashFault | PartitionFault):
        return [fault.at] if fault.at else []
    return [now]


def _are_apart(requests: Sequence[RequestRecord], now: float) -> bool:
    """Whether all requests up to `now` kept their distance from each other."""
    earlier = sorted((request.sent, request.ended) for request in requests if request.sent <= now)
    return all(ended + UNDISTURBED_GAP_STEPS <= sent for (_, ended), (sent, _) in pairwise(earlier))


def _find_reachable_nodes(request: RequestRecord, settings: Settings, faults: Sequence[Fault]) -> set[str]:
    """Return the running nodes that the request's node could reach when the request was sent."""
    reachable = {f"n{number}" for number in range(1, settings.nodes + 1)}
    cut_off: set[str] = set()
    for fault in sorted((fault for fault in faults if fault.at <= request.sent), key=lambda fault: fault.at):
        if isinstance(fault, CrashFault | PartitionFault):
            is_active = fault.until is None or fault.until > request.sent
            if isinstance(fault, CrashFault):
                reachable -= {fault.node} if is_active else set()
            else:  # A partition replaces the one before it.
                others = [group for group in fault.groups if request.node not in group]
                is_affected = is_active and len(others) < len(fault.groups)
                cut_off = {node for group in others for node in group} if is_affected else set()
    return reachable - cut_off
