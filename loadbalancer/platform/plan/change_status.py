"""Derives the status of a service's configuration change, for `apply`, `status` and the log. No I/O.

The stored record (`platform.state.changes`) says whether the pool has accepted the change. To a user, it is
done only when the proxy has followed, and when a service that needs a replica has one.
"""

from dataclasses import dataclass

from loadbalancer.api.advice import format_keys
from loadbalancer.config.access_controls import list_stricter_controls
from loadbalancer.config.options.middleware import to_key
from loadbalancer.platform.plan.failure_causes import ConfigFailureCause
from loadbalancer.platform.state.changes import ChangeStage, ConfigChange
from loadbalancer.platform.state.service_list import ServiceEntry


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """How far a service has got with its wanted entry.

    Args:
        change: The stored record of that entry, or None if the service has not started on it.
        missing_fields: The edited fields that the current version lacks.
        is_in_effect: Whether the proxy and the replica count have followed the stored state.
        awaits_replica: Whether the service is new or lacks a route, which it gets once a replica serves.
        error: Why the last attempt to start or remove the service failed, or "".
        replica_error: Why no replica is in rotation, if all have failed to start. Otherwise "".
    """

    change: ConfigChange | None = None
    missing_fields: tuple[str, ...] = ()
    is_in_effect: bool = False
    awaits_replica: bool = False
    is_serving: bool = False
    error: str = ""
    replica_error: str = ""


@dataclass(frozen=True, slots=True)
class ChangeStatus:
    """The stage of a change as a user sees it. A failed or aborted change has a cause and a message."""

    stage: ChangeStage
    cause: ConfigFailureCause | None = None
    message: str = ""
    deployment: int | None = None
    """The ID of the deployment whose failure `message` quotes."""
    warning: str = ""
    """Which of the change's access controls are not in effect. A user must not rely on them."""

    @property
    def full_message(self) -> str:
        # The message may end with a program's output, so the warning comes first.
        return f"{self.warning}: {self.message}" if self.warning and self.message else self.message


def evaluate_change(
    active: ServiceEntry, wanted: ServiceEntry | None, progress: ServiceProgress
) -> ChangeStatus:
    """Return the status of the change from `active` to `wanted`, which is None for a removal."""
    change = progress.change
    if progress.error:
        return ChangeStatus(ChangeStage.FAILED, ConfigFailureCause.SERVICE_FAILED, progress.error)
    if wanted is None or change is None or change.stage is ChangeStage.RUNNING:
        return ChangeStatus(ChangeStage.RUNNING)
    if change.stage is not ChangeStage.DONE:
        return _describe_undeployed(active, wanted, change, progress.missing_fields)

    # The replicas are restarted automatically, so this failure may still end without a command.
    if progress.awaits_replica and progress.replica_error:
        return ChangeStatus(ChangeStage.FAILED, ConfigFailureCause.NO_HEALTHY_REPLICA, progress.replica_error)
    if progress.awaits_replica or not progress.is_in_effect:
        return ChangeStatus(ChangeStage.RUNNING)
    return ChangeStatus(ChangeStage.DONE)


def _describe_undeployed(
    active: ServiceEntry, wanted: ServiceEntry, change: ConfigChange, fields: tuple[str, ...]
) -> ChangeStatus:
    if change.spec.awaits_upload:  # `up` is about to send the code, so there is nothing to log.
        return ChangeStatus(change.stage, None, change.reason or "")

    warning = _describe_inactive_controls(active, wanted)
    if change.stage is ChangeStage.FAILED and change.deployment is None:
        return ChangeStatus(
            change.stage, ConfigFailureCause.SERVICE_FAILED, change.reason or "", None, warning
        )

    subject = f"the change to {format_keys(fields)}" if fields else "the change"
    if change.stage is ChangeStage.ABORTED:
        deployment = None
        message = (
            f"{subject} was aborted, because a user asked for it; take it out of the configuration, "
            "or deploy it"
        )
    else:
        deployment = change.deployment
        message = f"{subject} was not applied: {change.reason}"

    if set(wanted.routes) <= set(active.routes):
        return ChangeStatus(change.stage, ConfigFailureCause.ROLLED_BACK, message, deployment, warning)
    if not active.is_new:
        message = f"{'keeps its old route' if active.routes else 'has no route'}: {message}"
    return ChangeStatus(change.stage, ConfigFailureCause.ADDRESS_KEPT, message, deployment, warning)


def _describe_inactive_controls(active: ServiceEntry, wanted: ServiceEntry) -> str:
    keys = list(map(to_key, list_stricter_controls(wanted.access, active.access)))
    if not keys:
        return ""
    return f"the change to {format_keys(keys)} is not in effect"
