"""Decides whether to promote a new version, to wait, or to roll it back.

Proof of a fault causes a rollback at any time. Mere doubt holds the rollout at its two checkpoints, which
are the end of the bake time and the last replacement. Sticky clients and open WebSockets may first meet the
new version at the second one.
"""

from dataclasses import dataclass

from loadbalancer.platform.deploy.verdict import error_rates, messages
from loadbalancer.platform.deploy.verdict.evidence import Checkpoint, Evidence
from loadbalancer.platform.deploy.verdict.refused_websockets import has_locked_out_clients
from loadbalancer.platform.state.deployment import RollbackCause

RECONNECT_SECONDS = 5.0
"""How long clients get to reconnect before a deployment ends, unless the bake time is shorter."""

_QUIET_SECONDS = 30.0
"""How long a suspect endpoint must go without a failure, for each burst that it has had."""

_MAX_EXTENSION_SECONDS = 60.0
"""How long doubt can hold a rollout at one checkpoint."""


@dataclass(frozen=True, slots=True)
class Promote:
    """The rollout may pass its checkpoint. `warning` describes any doubt that remains."""

    warning: str = ""


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing is decided yet. `reason` is empty unless the wait is longer than the user would expect."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class RollBack:
    """The new version is faulty."""

    reason: str
    cause: RollbackCause = RollbackCause.ERROR_RATE


Verdict = Promote | Wait | RollBack


def judge_version(evidence: Evidence, checkpoint: Checkpoint | None = None, now: float = 0.0) -> Verdict:
    """Return the verdict on a new version. It is promoted only at a checkpoint.

    Args:
        now: The time on the clock of `checkpoint` and of the failures.
    """
    if fault := _find_fault(evidence):
        return fault
    if checkpoint is None:
        return Wait()

    if checkpoint.is_final:
        objection = _judge_reconnections(evidence, now - checkpoint.reached_at)
    else:
        objection = _judge_open_requests(evidence, checkpoint)
    return objection or _judge_doubt(evidence, checkpoint, now)


def _find_fault(evidence: Evidence) -> RollBack | None:
    # A return to a version that cannot serve would not help.
    if evidence.is_old_down:
        return None

    if evidence.ejection and error_rates.is_to_blame_for_ejection(evidence):
        return RollBack(messages.explain_ejection(evidence), RollbackCause.REPLICA_EJECTED)
    if error_rates.is_proven_worse(evidence):
        return RollBack(messages.explain_rollback(evidence))
    if evidence.canaries.stuck_reason:
        return RollBack(evidence.canaries.stuck_reason)
    return None


def _judge_open_requests(evidence: Evidence, checkpoint: Checkpoint) -> Verdict | None:
    if checkpoint.silent_canaries:
        return Wait(f"{min(checkpoint.silent_canaries)} misses its heartbeats, and may be busy or hung")

    # Patient clients outlast the bake time, so their requests have yet to show whether a canary is stuck.
    # Later requests do not count, or the wait might never end.
    if evidence.canaries.waiting_since < checkpoint.reached_at:
        return Wait("a request has been waiting unusually long for its response")
    return None


def _judge_reconnections(evidence: Evidence, waited: float) -> Verdict | None:
    if evidence.has_cut_connections and waited < min(evidence.bake, RECONNECT_SECONDS):
        return Wait()

    # Without a bake time, nobody has waited for the clients.
    ratio = error_rates.ROLLBACK_LIKELIHOOD_RATIO
    if evidence.bake and has_locked_out_clients(evidence.websockets, likelihood_ratio=ratio):
        return RollBack(messages.explain_refusals(evidence))
    return None


def _judge_doubt(evidence: Evidence, checkpoint: Checkpoint, now: float) -> Verdict:
    if not error_rates.is_in_doubt(evidence):
        return Promote()
    if not checkpoint.may_wait:
        return Promote(warning=messages.compare_failures(evidence))

    if now - checkpoint.reached_at < _MAX_EXTENSION_SECONDS and not _has_recovered(evidence, checkpoint, now):
        return Wait(messages.explain_extension(evidence, _MAX_EXTENSION_SECONDS))

    if error_rates.is_only_new_failing(evidence, since=now - _QUIET_SECONDS):
        return RollBack(messages.explain_rollback(evidence))
    return Promote(warning=messages.compare_failures(evidence))


def _has_recovered(evidence: Evidence, checkpoint: Checkpoint, now: float) -> bool:
    # A canary gets only a part of the traffic, so on a small site its quiet time says little.
    if checkpoint.is_final and now - checkpoint.reached_at < _QUIET_SECONDS:
        return False

    suspects = error_rates.list_suspects(evidence)
    return all(now - each.last_at >= _QUIET_SECONDS * max(1, each.bursts) for each in suspects)
