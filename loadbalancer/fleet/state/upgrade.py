"""Upgrades a fleet's saved state when it is loaded, so that no other code needs to know its age. No I/O.

`SavedFleet` parses every format, and `upgrade_state` passes the result through `_STEPS`. Each step supplies
something that one format lacked. A step recognizes that format by what is missing and not by a number,
because a standby of an earlier release drops the keys that it does not know whenever it saves the state.
"""

import json
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from pydantic import Field, model_validator

from loadbalancer.config.access_controls import Controls
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion, get_spec
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.fleet.state import config_merge, migration
from loadbalancer.fleet.state.adoption import find_surviving_instance
from loadbalancer.fleet.state.changes import ChangeStage, ConfigChange
from loadbalancer.fleet.state.desired import DeploymentStage, DesiredFleet
from loadbalancer.fleet.state.request_headers import complete_request_headers
from loadbalancer.fleet.state.version_controls import VersionControls


class SavedFleet(DesiredFleet):
    """A state as any release has saved it. Without arguments, it stands for a state that was never saved.

    Args:
        missing: Those of `migration.REQUIRED_KEYS` that the state lacks. Their fields are empty.
        incomplete: The versions whose environment was not stored.
    """

    missing: frozenset[str] = Field(default=frozenset(), exclude=True)
    incomplete: tuple[int, ...] = ()

    @model_validator(mode="before")
    @classmethod
    def _read_any_format(cls, data: Any) -> Any:
        if not isinstance(data, dict):
            return data
        stored = {key: value for key, value in migration.upgrade(data).items() if value is not None}
        return {**stored, "missing": [key for key in migration.REQUIRED_KEYS if key not in stored]}

    @property
    def is_partial(self) -> bool:
        """Whether the state says too little to tell if the service has ever served."""
        return self.applied is None and "members" in self.missing

    def serialize(self) -> str:
        stored = json.loads(super().serialize())
        return json.dumps({key: value for key, value in stored.items() if key not in self.missing})


@dataclass(frozen=True, slots=True)
class _Sources:
    """What the steps can draw on. See `upgrade_state`."""

    saved: SavedFleet
    options: FleetOptions
    now: datetime
    web_instances: Sequence[Instance]
    serving: Collection[str]


def upgrade_state(
    saved: SavedFleet,
    options: FleetOptions,
    now: datetime,
    found: Sequence[Instance] = (),
    serving: Collection[str] = (),
) -> DesiredFleet:
    """Return `saved` with everything that this release would have stored.

    Args:
        options: The options that were last in effect.
        found: The instances that the previous load balancer process left behind.
        serving: The addresses that it had in rotation.
    """
    web_instances = [instance for instance in found if not instance.identity.is_worker]
    sources = _Sources(saved, options, now, web_instances, serving)
    desired = DesiredFleet(**{name: getattr(saved, name) for name in DesiredFleet.model_fields})
    for step in _STEPS:
        desired = step(desired, sources)
    return desired


def complete_version(
    version: ServiceVersion, desired: DesiredFleet, configured: ServiceSpec
) -> ServiceVersion:
    """Give a stored version, or one from an instance's label, the settings that were not yet part of a
    version when it was created.
    """
    # A stored spec may lack the same settings, so it is completed before it serves as a source.
    defaults = (desired.applied or configured).with_defaults(configured)
    for stored in desired.versions:
        if stored.number == version.number:
            defaults = stored.spec.with_defaults(defaults)
    return version.with_defaults(defaults)


def complete_change(desired: DesiredFleet, configured: FleetOptions) -> DesiredFleet:
    """Give a change that was stored without its persistent paths those of its configuration. The next change
    needs them, because it restores them if it fails.
    """
    change = desired.change
    if change is None or change.persist or change.fingerprint != configured.fingerprint:
        return desired
    return desired.with_change(change.model_copy(update={"persist": configured.persist}))


def _add_members(desired: DesiredFleet, sources: _Sources) -> DesiredFleet:
    """Releases before 1.0 stored no members: every instance was one."""
    if "members" not in sources.saved.missing:
        return desired
    if not sources.web_instances:  # Only the options can provide the replica count.
        return desired.retire()
    members: dict[ReplicaIdentity, ServiceVersion] = {}
    for instance in sources.web_instances:
        identity = instance.identity
        if all(identity.hostname != other.hostname and identity.number != other.number for other in members):
            survivor = find_surviving_instance(identity, sources.web_instances, sources.serving) or instance
            members[identity] = complete_version(survivor.version, desired, sources.options.service)
    if not desired.current and not desired.deployments:
        numbers = [version.number for version in members.values()]
        majority = max(numbers, key=lambda number: (numbers.count(number), -number))
        desired = desired.model_copy(update={"current": majority})
    return desired.add_members(members)


def _abandon_incomplete_version(desired: DesiredFleet, sources: _Sources) -> DesiredFleet:
    """Release 0.2.0 kept the environment of a new version only in its containers."""
    running = desired.running
    lost = {*sources.saved.incomplete} - {member.version for member in desired.members}
    if running is None or not running.is_rolling_forward or running.new not in lost:
        return desired
    reason = "the load balancer stopped before it had started a replica of the new version"
    return desired.record(running.update(sources.now, stage=DeploymentStage.ROLLING_BACK, reason=reason))


def _add_versioned_settings(desired: DesiredFleet, sources: _Sources) -> DesiredFleet:
    """Some settings, such as the heartbeat, used to apply to all versions at once."""
    configured = sources.options.service
    versions = tuple(complete_version(version, desired, configured) for version in desired.versions)
    # The configured specs get them too, or each missing setting would count as an edit and be deployed.
    applied = desired.applied and desired.applied.with_defaults(configured)
    deployments = tuple(
        record.update(record.since, options=record.options and record.options.with_defaults(configured))
        for record in desired.deployments
    )
    if (change := desired.change) is not None:
        desired = desired.with_change(
            change.model_copy(update={"spec": change.spec.with_defaults(configured)})
        )
    return desired.model_copy(update={"versions": versions, "applied": applied, "deployments": deployments})


def _add_applied_options(desired: DesiredFleet, sources: _Sources) -> DesiredFleet:
    """Releases before 1.0 did not store which configuration had taken effect."""
    if desired.applied is not None or not desired.current:
        return desired
    options = sources.options
    applied = next((version.spec for version in desired.versions if version.number == 1), None)
    if applied is None:
        applied = infer_legacy_options(desired.get_version(desired.current).spec, options.service)
    replicas = desired.applied_replicas
    is_scaled_to_zero = not desired.members and "members" not in sources.saved.missing
    if not replicas and (sources.web_instances or is_scaled_to_zero):
        replicas = options.size  # This keeps the present count, which `/add` or `/rm` may have set.
    return desired.model_copy(update={"applied": applied, "applied_replicas": replicas})


def infer_legacy_options(running: ServiceSpec, configured: ServiceSpec) -> ServiceSpec:
    """Return a best guess of the service spec that was last applied from the configuration. This is needed if
    the state has neither that spec nor the service's first version.

    If the running version differs from the configuration in its image, command or a variable's value,
    `deploy` may have caused that, so the running value is preserved. Any other difference must come from a
    configuration change.
    """
    env = tuple((name, value) for name, value in configured.env if name in dict(running.env))
    return running.model_copy(update={"image": configured.image, "command": configured.command, "env": env})


def _replace_omitted_versions(desired: DesiredFleet, _: _Sources) -> DesiredFleet:
    """A member's version used to be left out if another deployment had superseded it. If the member is still
    running, adoption restores that version from the instance.
    """
    known = {version.number for version in desired.versions}
    orphans = [member for member in desired.members if member.version not in known]
    if not orphans:
        return desired
    if (current := desired.current_version) is None:
        return desired.remove_members({member.hostname for member in orphans})
    return desired.add_members(
        {ReplicaIdentity(member.hostname, member.number): current for member in orphans}
    )


def _add_request_headers(desired: DesiredFleet, sources: _Sources) -> DesiredFleet:
    """Releases up to 1.0.2 stored no request headers."""
    if "replica_headers" not in sources.saved.missing:
        return desired
    return complete_request_headers(desired, sources.options.service)


def _add_change_record(desired: DesiredFleet, sources: _Sources) -> DesiredFleet:
    """Releases up to 1.0.2 stored neither configuration changes nor the access controls of versions."""
    if desired.change is not None:
        return desired
    options = sources.options
    desired = assume_controls(desired, options.controls)
    if not (aborted := _infer_aborted_fields(desired)):
        return desired
    # The record matches no fingerprint, so the start begins change 1, which inherits the aborted fields.
    change = ConfigChange(
        id=0,
        stage=ChangeStage.ABORTED,
        spec=options.service,
        controls=options.controls,
        aborted_fields=aborted,
    )
    return desired.with_change(change)


def assume_controls(desired: DesiredFleet, enforced: Controls) -> DesiredFleet:
    """Give all versions the `enforced` access controls."""
    return desired.model_copy(update={"controls": VersionControls(applied=enforced)})


def _infer_aborted_fields(desired: DesiredFleet) -> tuple[str, ...]:
    """Return the fields of the last configuration change if a user rolled it back before it was done."""
    record = desired.find_deployment(lambda record: record.is_config and not record.has_failed)
    if record is None or not record.is_manual_rollback or record.old != desired.current:
        return ()
    if record.new in desired.served:
        return ()
    specs = {version.number: version.spec for version in desired.versions}
    aborted = specs.get(record.new, desired.applied)
    return tuple(config_merge.diff_fields(get_spec(desired.current_version), aborted)) if aborted else ()


_STEPS: tuple[Callable[[DesiredFleet, _Sources], DesiredFleet], ...] = (
    _add_members,
    _abandon_incomplete_version,
    _add_versioned_settings,
    _add_applied_options,
    _replace_omitted_versions,
    _add_request_headers,
    _add_change_record,
)
"""The steps, starting with the oldest format. Each may rely on those before it, and changes nothing in a
state that this release has saved.
"""
