"""Derives the status of a service's configuration change, for `apply`, `status` and the log. No I/O.

The stored record (`fleet.state.changes`) covers the service's version. To a user, a change is done only when
its routes and access controls are active too.
"""

from dataclasses import dataclass

from loadbalancer.advice import format_keys
from loadbalancer.config.access_controls import Controls, hold_dropped_access, select_access
from loadbalancer.control.desired_state import ServiceEntry
from loadbalancer.control.failure_causes import ConfigFailureCause
from loadbalancer.fleet.state.changes import ChangeStage, ConfigChange


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """How far a service has got with its wanted entry.

    Args:
        change: The stored record of that entry, or None if the service has not started on it.
        missing_fields: The edited fields that the current version lacks.
        held: The held access controls of each version that a request can reach.
        is_serving: Whether the service has a version, and a replica in rotation if it needs one.
        error: Why the last attempt to start or remove the service failed, or "".
        replica_error: Why no replica is in rotation, if all have failed to start. Otherwise "".
    """

    change: ConfigChange | None = None
    missing_fields: tuple[str, ...] = ()
    held: tuple[Controls, ...] = ()
    is_serving: bool = False
    error: str = ""
    replica_error: str = ""

    @property
    def is_done(self) -> bool:
        return self.change is not None and self.change.stage is ChangeStage.DONE

    def add_held(self, controls: Controls) -> Controls:
        """Return `controls` together with the held ones that they lack."""
        for held in self.held:
            controls = hold_dropped_access(controls, held)
        return controls


@dataclass(frozen=True, slots=True)
class ChangeStatus:
    """The stage of a change as a user sees it. A failed or aborted change has a cause and a message."""

    stage: ChangeStage
    cause: ConfigFailureCause | None = None
    message: str = ""
    deployment: int | None = None
    """The ID of the deployment whose failure `message` quotes."""


def is_awaited(active: ServiceEntry, wanted: ServiceEntry) -> bool:
    """Return whether a change needs a replica in rotation, because the service is new or lacks a route."""
    return active.is_new or not active.has_routes_of(wanted)


def evaluate_change(
    active: ServiceEntry, wanted: ServiceEntry | None, progress: ServiceProgress
) -> ChangeStatus:
    """Return the status of the change from `active` to `wanted`, which is None for a removal."""
    change = progress.change
    if progress.error:
        return _describe_error(active, progress.error)
    if wanted is None or change is None or change.stage is ChangeStage.RUNNING:
        return ChangeStatus(ChangeStage.RUNNING)
    if change.stage is not ChangeStage.DONE:
        return _describe_undeployed(active, wanted, change, progress.missing_fields)
    if is_awaited(active, wanted):
        # The replicas are restarted automatically, so this failure may still end without a command.
        if progress.replica_error:
            cause = ConfigFailureCause.NO_HEALTHY_REPLICA
            return ChangeStatus(ChangeStage.FAILED, cause, progress.replica_error)
        return ChangeStatus(ChangeStage.RUNNING)
    is_active = active.options == wanted.options and active.access == progress.add_held(wanted.access)
    return ChangeStatus(ChangeStage.DONE if is_active else ChangeStage.RUNNING)


def _describe_error(active: ServiceEntry, error: str) -> ChangeStatus:
    if not active.is_new and active.access != select_access(active.options):
        error += "; the new access controls are active nevertheless"
    return ChangeStatus(ChangeStage.FAILED, ConfigFailureCause.SERVICE_FAILED, error)


def _describe_undeployed(
    active: ServiceEntry, wanted: ServiceEntry, change: ConfigChange, fields: tuple[str, ...]
) -> ChangeStatus:
    if change.spec.awaits_upload:  # `up` is about to send the code, so there is nothing to log.
        return ChangeStatus(change.stage, None, change.reason or "")
    if change.stage is ChangeStage.FAILED and change.deployment is None:
        return _describe_error(active, change.reason or "")
    subject = f"the change to {format_keys(fields)}" if fields else "the change"
    message = f"{subject} was not applied: {change.reason}"
    deployment = change.deployment
    if change.stage is ChangeStage.ABORTED:
        deployment = None
        message = (
            f"{subject} was aborted, because a user asked for it; take it out of the configuration, "
            "or deploy it"
        )
    if active.has_routes_of(wanted):
        return ChangeStatus(change.stage, ConfigFailureCause.ROLLED_BACK, message, deployment)
    if not active.is_new:
        message = f"{'keeps its old route' if active.routes else 'has no route'}: {message}"
    return ChangeStatus(change.stage, ConfigFailureCause.ADDRESS_KEPT, message, deployment)
