"""Remembers the access controls under which each version last served. No I/O.

Old code may depend on a control that newer code does not need, such as a private `/debug`. When a request can
reach that code again, the control is *held*: it applies although the configuration has dropped it.
"""

from collections.abc import Collection, Iterable
from typing import Self

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.config.access_controls import (
    Controls,
    hold_dropped_access,
    refresh_access,
    select_dropped_access,
)
from loadbalancer.config.service_spec import ServiceVersion


class VersionControls(BaseModel):
    """The access controls of a service's versions.

    Args:
        applied: The controls of the last configuration change that was done.
        by_version: The controls of each version that has other ones than `applied`.
    """

    model_config = ConfigDict(frozen=True)

    applied: Controls = Field(default={}, repr=False)
    by_version: dict[int, Controls] = Field(default={}, repr=False)

    def get(self, number: int) -> Controls:
        return self.by_version.get(number, self.applied)

    def get_held(self, number: int) -> Controls:
        """Return the controls of version `number` that the configuration has since dropped."""
        if number not in self.by_version:
            return {}
        return select_dropped_access(self.applied, self.by_version[number])

    def inherit(self, new: ServiceVersion, bases: Iterable[ServiceVersion]) -> Self:
        """Return a copy in which `new` has the controls of the first of `bases` that runs the same code, so
        that changing a variable releases nothing. Other code starts with the applied controls.
        """
        base = next((base for base in bases if _has_same_code(base, new)), None)
        if base is None or base.number not in self.by_version:
            return self
        by_version = {**self.by_version, new.number: self.by_version[base.number]}
        return self.model_copy(update={"by_version": by_version})

    def refresh(self, configured: Controls) -> Self:
        """Return a copy with the configured passwords and lists, so that no revoked one can return."""
        by_version = {number: refresh_access(configured, old) for number, old in self.by_version.items()}
        applied = refresh_access(configured, self.applied)
        return self.model_copy(update={"applied": applied, "by_version": by_version})

    def apply(self, configured: Controls, retained: Iterable[int], serving: Collection[int]) -> Self:
        """Return a copy in which the `serving` versions have the configured controls, in addition to those
        that they already hold. The other `retained` versions keep theirs.
        """
        by_version = {}
        for number in retained:
            controls = self.get(number)
            if number in serving:
                controls = hold_dropped_access(configured, self.get_held(number))
            if controls != configured:
                by_version[number] = controls
        return self.model_copy(update={"applied": configured, "by_version": by_version})

    def release(self, number: int) -> Self:
        """Return a copy in which version `number` holds no control."""
        by_version = {other: controls for other, controls in self.by_version.items() if other != number}
        return self.model_copy(update={"by_version": by_version})


def get_code_field(version: ServiceVersion) -> str:
    """Return the spec field that says which code a version runs. A command does so only if the version has no
    code of its own.
    """
    names = ("upstream", "code", "image", "files")
    return next((name for name in names if getattr(version.spec, name)), "command")


def _has_same_code(base: ServiceVersion, new: ServiceVersion) -> bool:
    if base.image_id or new.image_id:
        return base.has_same_image(new)
    return bool(getattr(base.spec, get_code_field(base)) == getattr(new.spec, get_code_field(new)))
