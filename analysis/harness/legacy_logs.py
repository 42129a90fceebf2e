"""Log codes for releases up to 1.0.1, whose records have none.

Upgrade tests and benchmarks run those releases. The messages below are theirs, so never reword them.
"""

from typing import Any

from loadbalancer.api.log_codes import LogCode

LEGACY_LOG_CODES = {
    "serving": LogCode.SERVING,
    "workers ready": LogCode.WORKERS_READY,
    "stopping": LogCode.STOPPING,
    "stopped": LogCode.STOPPED,
    "replica adopted": LogCode.REPLICA_ADOPTED,
    "replica starting": LogCode.REPLICA_STARTING,
    "replica up": LogCode.REPLICA_UP,
    "replica down": LogCode.REPLICA_DOWN,
    "replica hung": LogCode.REPLICA_HUNG,
    "replica replaced": LogCode.REPLICA_REPLACED,
    "replica gone": LogCode.REPLICA_REMOVED,
    "deployment baking": LogCode.DEPLOYMENT_BAKING,
    "deployment done": LogCode.DEPLOYMENT_DONE,
    "deployment rolled-back": LogCode.DEPLOYMENT_ROLLED_BACK,
    "options applied": LogCode.CONFIG_APPLIED,
    "certificate issued": LogCode.CERTIFICATE_ISSUED,
    "standing by": LogCode.STANDBY_STARTED,
    "active": LogCode.LEADERSHIP_ACQUIRED,
    "deposed": LogCode.LEADERSHIP_LOST,
    "internal error": LogCode.INTERNAL_ERROR,
}
"""Maps the log messages of old releases to today's log codes.

Only lifecycle events are listed. Add a message here before you check an old release's log for another code.
"""


def add_legacy_code(record: dict[str, Any]) -> None:
    """Add the `code` field to a log record of an old release, if its message is in `LEGACY_LOG_CODES`."""
    if code := LEGACY_LOG_CODES.get(record.get("event", "")):
        record.setdefault("code", code.value)
