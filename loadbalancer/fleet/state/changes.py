"""The stored record of a service's latest configuration change, and its transitions. No I/O.

A change is done once the current version has every field that the change edited. Until then, the service gets
no new route and loses no access control (see `control.route_cutover`).
"""

from enum import StrEnum
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion, get_spec
from loadbalancer.fleet.state import config_merge


class ChangeStage(StrEnum):
    """The stage of a configuration change. The values are public and stored: never change or reuse one."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    """The change could not be deployed. Applying the same configuration again retries it."""
    ABORTED = "aborted"
    """A user rolled the change back before it was done. It is not retried."""


class ConfigChange(BaseModel):
    """What one `apply`, SIGHUP or start asks of a service, and how far that has got.

    Args:
        id: Counts the service's changes. A retry keeps the ID.
        fingerprint: Identifies the service's routes and options. It is derived from secrets, so no response
            or log may contain it.
        spec: The configured spec.
        controls: The configured access controls.
        persist: The configured persistent paths.
        previous_paths: The persistent paths that were in effect before the change. They are forgotten once it
            is done.
        fields: The fields of `spec` that the change edits, such as `image` or `env.NAME`.
        aborted_fields: The fields whose edits a user has aborted. Later changes inherit them until one is
            done, so that an unrelated edit cannot finish what the user stopped.
        deployment: The ID of the deployment on which the change depends. A running change has none only if a
            shutdown has interrupted its preparation.
        reason: Why the change has failed.
    """

    model_config = ConfigDict(frozen=True)

    id: int
    stage: ChangeStage
    fingerprint: str = Field(default="", repr=False)
    spec: ServiceSpec
    controls: dict[str, Any] = Field(default={}, repr=False)
    persist: tuple[str, ...] = ()
    previous_paths: tuple[str, ...] = ()
    fields: tuple[str, ...] = ()
    aborted_fields: tuple[str, ...] = ()
    deployment: int | None = None
    reason: str | None = None

    @property
    def held_paths(self) -> tuple[str, ...]:
        """The paths that stay persistent whatever is configured. A running change holds none, because its
        version must start without the paths that it removes.
        """
        return () if self.stage is ChangeStage.RUNNING else self.previous_paths

    @property
    def effective_paths(self) -> tuple[str, ...]:
        """The persistent paths that the next change inherits. Those of a refused change may be unusable."""
        is_refused = self.stage is ChangeStage.FAILED and self.deployment is None
        added = () if is_refused else self.persist
        return tuple(dict.fromkeys((*self.previous_paths, *added)))

    def is_waiting_for(self, deployment: int) -> bool:
        return self.stage is ChangeStage.RUNNING and self.deployment == deployment

    def list_missing_fields(self, version: ServiceVersion | None) -> list[str]:
        """Return the edited fields in which `version` differs from the configuration."""
        edited = {*self.fields, *self.aborted_fields}
        return [name for name in config_merge.diff_fields(get_spec(version), self.spec) if name in edited]

    def wait_for(self, deployment: int | None) -> Self:
        return self.model_copy(update={"stage": ChangeStage.RUNNING, "deployment": deployment})

    def fail(self, reason: str, deployment: int | None = None) -> Self:
        update = {"stage": ChangeStage.FAILED, "reason": reason, "deployment": deployment}
        return self.model_copy(update=update)

    def inherit_abort(self, fields: list[str]) -> Self:
        """Return a copy of this record that cannot be done before `fields` serve as configured."""
        aborted = tuple(dict.fromkeys((*self.aborted_fields, *fields)))
        return self.model_copy(update={"aborted_fields": aborted})

    def abort(self) -> Self:
        return self.inherit_abort([*self.fields]).model_copy(update={"stage": ChangeStage.ABORTED})

    def finish(self, current: ServiceVersion | None) -> Self:
        """Return the final record of a change that waits for no deployment while `current` serves."""
        missing = self.list_missing_fields(current)
        if not missing:
            update = {"stage": ChangeStage.DONE, "aborted_fields": (), "previous_paths": (), "reason": None}
            return self.model_copy(update=update)
        if {*missing} <= {*self.aborted_fields}:
            return self.model_copy(update={"stage": ChangeStage.ABORTED, "reason": None})
        if current is None:
            return self.fail("the service has no version", self.deployment)
        return self.fail(f"version {current.number} has taken its place", self.deployment)
