"""Merges the saved state of a previous run with the instances found at startup. No I/O.

The saved state may be one step behind the instances, and older releases saved less of it or none at all.
"""

from collections.abc import Collection, Sequence
from datetime import datetime

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.fleet.state import config_merge
from loadbalancer.fleet.state.desired import DeploymentStage, DesiredFleet

_RESUMED_STAGES = {
    DeploymentStage.DONE: DeploymentStage.REPLACING,
    DeploymentStage.ROLLED_BACK: DeploymentStage.ROLLING_BACK,
}
"""Maps the final stage of a deployment to the stage in which it resumes if, at startup, some replicas still
run another version.
"""


def complete_version(
    version: ServiceVersion, desired: DesiredFleet, configured: ServiceSpec
) -> ServiceVersion:
    """Fill in the heartbeat and protocol settings that older releases did not store with a version."""
    stored_specs = [stored.spec for stored in desired.versions if stored.number == version.number]
    for spec in (*stored_specs, desired.applied or configured, configured):
        version = version.with_defaults(spec)
    return version


def restore_process_types(instance: Instance, desired: DesiredFleet) -> ServiceVersion:
    """Return the version of an instance that was found at startup, with the environment and the container
    templates of its process types, which a label does not include.
    """
    version = instance.version
    stored = next((known for known in desired.versions if known.number == version.number), None)
    if stored is None:
        return version
    own = stored.spec.for_process(instance.identity.process)
    secrets: dict[str, object] = {"container_template": own.container_template}
    if version.spec.processes and not instance.identity.is_worker:
        secrets["processes"] = own.processes
    return version.model_copy(update={"spec": version.spec.model_copy(update=secrets)})


def find_surviving_instance(
    identity: ReplicaIdentity, found: Sequence[Instance], serving: Collection[str]
) -> Instance | None:
    """Return the running instance in `found` to keep for the replica `identity`, or None if there is none. An
    instance whose address is in `serving` is preferred.
    """
    candidates = [
        instance for instance in found if instance.identity == identity and not instance.exited.done()
    ]
    return next(
        (instance for instance in candidates if instance.address in serving),
        candidates[0] if candidates else None,
    )


def adopt_instances(
    desired: DesiredFleet,
    found: Sequence[Instance],
    serving: Collection[str],
    options: FleetOptions,
    now: datetime,
) -> DesiredFleet:
    """Return the saved desired state, corrected to match the instances found at startup. The members get the
    versions that they actually run, and whatever older releases did not save is filled in.

    Args:
        desired: The saved state.
        found: The instances that the previous load balancer process left behind.
        serving: The addresses that the previous load balancer had in rotation.

    Raises:
        BackendError: The saved state refers to a version that it does not contain.
    """
    configured, is_scaled_to_zero = options.service, desired.members == ()
    found = [instance for instance in found if not instance.identity.is_worker]
    desired = desired.model_copy(
        update={
            "versions": tuple(complete_version(version, desired, configured) for version in desired.versions)
        }
    )
    if desired.members is None and not found:  # Only the options can provide the replica count.
        desired = desired.retire()
    members = {
        identity: survivor.version
        if (survivor := find_surviving_instance(identity, found, serving))
        else version
        for identity, version in _collect_members(desired, found).items()
    }
    if not desired.current and not desired.deployments and members:  # No state was saved.
        numbers = [version.number for version in members.values()]
        majority = max(numbers, key=lambda number: (numbers.count(number), -number))
        desired = desired.model_copy(update={"current": majority})
    desired = _restore_deployment(desired.add_members(members), now)
    if desired.applied is not None:
        return desired.copy_with(applied=desired.applied.with_defaults(configured))
    first_spec = next((stored.spec for stored in desired.versions if stored.number == 1), None)
    return desired.copy_with(
        applied=first_spec or config_merge.infer_legacy_options(desired.current_version.spec, configured),
        applied_replicas=desired.applied_replicas or (options.size if found or is_scaled_to_zero else 0),
    )


def collect_workers(
    desired: DesiredFleet, found: Sequence[Instance]
) -> dict[ReplicaIdentity, ServiceVersion]:
    """Return the identity and the version of each worker in `found`."""
    stored = {version.number: version for version in desired.versions}
    workers = {}
    for instance in found:
        if instance.identity.is_worker and instance.identity not in workers:
            version = (find_surviving_instance(instance.identity, found, ()) or instance).version
            workers[instance.identity] = stored.get(version.number, version)
    return workers


def _collect_members(
    desired: DesiredFleet, found: Sequence[Instance]
) -> dict[ReplicaIdentity, ServiceVersion]:
    """Return a mapping from replica identity to version for the saved members. If the saved state has no
    members field, derive the mapping from the instances in `found`.
    """
    if desired.members is not None:
        # Older releases could omit a version when one deployment superseded another.
        known = {version.number: version for version in desired.versions}
        return {
            ReplicaIdentity(member.hostname, member.number): known.get(member.version)
            or desired.current_version
            for member in desired.members
        }
    members: dict[ReplicaIdentity, ServiceVersion] = {}
    for instance in found:
        if all(
            instance.identity.hostname != identity.hostname and instance.identity.number != identity.number
            for identity in members
        ):
            members[instance.identity] = instance.version
    return members


def _restore_deployment(desired: DesiredFleet, now: datetime) -> DesiredFleet:
    """Return the desired state with its deployment records corrected after a restart.

    A deployment that was interrupted before its rollout is marked as rolled back. If the replicas run
    different versions, the returned state has a deployment that brings them all to the same version.
    """
    if (interrupted := desired.preparing) is not None:
        desired = desired.record(interrupted.interrupt(now))
    present = {member.version for member in desired.members or ()}
    last, stray = desired.latest, present - {desired.current}
    if last is not None and last.is_rolling_forward and last.new in {*desired.incomplete} - present:
        reason = "the load balancer stopped before it had started a replica of the new version"
        desired = desired.record(last.update(now, stage=DeploymentStage.ROLLING_BACK, reason=reason))
    elif last and last.stage in _RESUMED_STAGES and len(present) == 1 and stray & {*desired.served}:
        # Only a rollback replaces replicas before it is saved, which a full disk can prevent.
        desired = desired.roll_back(min(stray), "", now, "")
    elif stray and last is None:
        reason = "the load balancer found several versions, and no record of a deployment"
        desired = desired.begin(
            desired.get_version(max(stray)), DeploymentStage.ROLLING_BACK, now, reason=reason
        )
    elif stray and last is not None and last.stage in _RESUMED_STAGES:
        desired = desired.record(last.update(now, stage=_RESUMED_STAGES[last.stage]))
    return desired.copy_with(incomplete=())
