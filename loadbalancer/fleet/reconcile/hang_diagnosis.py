"""Explains from its log tail and its exit why a replica has missed its heartbeats.

Missed heartbeats are only a symptom. Node, for example, stalls while its heap is full, and then prints that.
The load balancer sees no exit if a wrapper such as nodemon keeps running, or sees it only after its verdict.
"""

import signal

from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.output_tail import read_instance_tail
from loadbalancer.fleet.rules.exit_reasons import SIGNAL_EXIT_OFFSET, append_log_tail, starts_with_error
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode

READ_TIMEOUT_SECONDS = 1.0
"""The output is optional, and the instance is stopped only after it has been read."""

_SYMPTOMS = (ReasonCode.HEALTH_CHECK_BROKEN, ReasonCode.HEALTH_CHECK_REFUSED, ReasonCode.HEALTH_CHECK_TIMEOUT)
"""The reasons that name no cause, unlike that of an unreachable node."""


async def explain_hang(instance: Instance) -> Reason | None:
    """Return the failure of a hung instance with its output since it last passed a heartbeat, or None if it
    has printed nothing since. Call this before the stop signal, to which a program may reply.
    """
    if instance.failure is None or instance.origin is not None:
        return None

    output = await read_instance_tail(instance, READ_TIMEOUT_SECONDS, instance.seconds_since_heartbeat)
    if not output:
        return None

    symptom = Reason.from_source(instance.failure)
    if symptom.code in _SYMPTOMS and starts_with_error(output):
        return Reason("it printed an error, and stopped responding", symptom.code, output)
    return append_log_tail(symptom, output)


def has_crashed_by_itself(instance: Instance) -> bool:
    """Return whether an instance has ended in a way that neither the stop signal nor SIGKILL explains."""
    if not instance.exited.done():
        return False

    reason = Reason.from_source(instance.exited.result())
    return (
        reason.code is ReasonCode.OUT_OF_MEMORY or reason.exit_status == SIGNAL_EXIT_OFFSET + signal.SIGABRT
    )
