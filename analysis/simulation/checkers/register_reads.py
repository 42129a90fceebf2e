"""Explains why a read of a register is not linearizable, in terms of the operations before it."""

from collections.abc import Sequence
from typing import Any

from analysis.simulation.checkers.history import Operation, Verdict, Violation


def explain_read(read: Operation, history: Sequence[Operation], initial: Any) -> Verdict | None:
    """Return the violation that a read shows, or None if there is no simple explanation.

    Values identify their writes, so a history with repeated values or other operations gets no explanation.
    """
    writes = {operation.argument: operation for operation in history if operation.kind == "write"}
    reads = [operation for operation in history if operation.kind == "read"]
    if read.kind != "read" or initial in writes or len(writes) + len(reads) < len(history):
        return None
    source = writes.get(read.result)
    returned = f"{read.describe_call()} returned {read.result!r}"
    if read.result != initial and (source is None or source.called > read.returned):
        return _violation(Violation.UNKNOWN_VALUE, f"{returned}, which no client had written", read)

    def is_newer(operation: Operation) -> bool:
        return source is None or source.returned < operation.called

    earlier = [other for other in reads if other.returned < read.called]
    first = next((other for other in earlier if other.result == read.result), None)
    for write in reversed(writes.values()):
        if write.returned < read.called and is_newer(write):
            reason = f"{returned}, although {write.describe_call()} had already completed"
            return _violation(Violation.STALE_READ, reason, source, write, read)
        if write.returned < read.called and first is not None and first.returned < write.called:
            reason = f"{returned} again, although {write.describe_call()} had completed in the meantime"
            return _violation(Violation.STALE_READ, reason, source, first, write, read)
    for other in reversed(earlier):
        if other.result == read.result or other.result not in writes:
            continue
        write = writes[other.result]
        if is_newer(write):
            reason = (
                f"{returned}, although {other.describe_call()} had already returned the newer "
                f"{other.result!r}"
            )
            return _violation(Violation.REGRESSED_READ, reason, source, write, other, read)
        if source is not None and source.returned < other.called:
            reason = (
                f"{returned}, although {other.describe_call()} had already returned {other.result!r}, after "
                f"the write of {read.result!r} had completed"
            )
            return _violation(Violation.ALTERNATING_READS, reason, source, write, other, read)
        if first is not None and first.returned < other.called:
            reason = (
                f"successive reads returned {read.result!r}, then {other.result!r}, then {read.result!r} "
                "again, although each value was written once"
            )
            return _violation(Violation.ALTERNATING_READS, reason, source, write, first, other, read)
    for other in reads:
        rival = writes.get(other.result) if other.completed and other.result != read.result else None
        if source and rival and max(source.returned, rival.returned) < min(read.called, other.called):
            reason = (
                f"{returned}, but {other.describe_call()} returned {other.result!r}, although both writes "
                "had completed before these reads"
            )
            return _violation(Violation.ALTERNATING_READS, reason, source, rival, other, read)
    return None


def _violation(code: Violation, reason: str, *operations: Operation | None) -> Verdict:
    return Verdict(False, reason, tuple(filter(None, operations)), code, is_minimal=True)
