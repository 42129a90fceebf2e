"""Merges the saved state of a previous run with the instances found at startup. No I/O.

The saved state may be one step behind the instances.
"""

from collections.abc import Collection, Sequence
from datetime import datetime

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from loadbalancer.fleet.state.desired import DeploymentStage, DesiredFleet
from loadbalancer.fleet.state.start_timeouts import copy_start_timeouts

_RESUMED_STAGES = {
    DeploymentStage.DONE: DeploymentStage.REPLACING,
    DeploymentStage.ROLLED_BACK: DeploymentStage.ROLLING_BACK,
}
"""Maps the final stage of a deployment to the stage in which it resumes if, at startup, some replicas still
run another version.
"""


def restore_process_types(instance: Instance, desired: DesiredFleet) -> ServiceVersion:
    """Return the version of an instance that was found at startup, with the environment and the container
    templates of its process types, which a label does not include. It also gets the stored start timeouts,
    because a rollback may have changed them since the label was written.
    """
    version = instance.version
    stored = next((known for known in desired.versions if known.number == version.number), None)
    if stored is None:
        return version
    own = stored.spec.for_process(instance.identity.process)
    secrets: dict[str, object] = {"container_template": own.container_template}
    if version.spec.processes and not instance.identity.is_worker:
        secrets["processes"] = own.processes
    version = version.model_copy(update={"spec": version.spec.model_copy(update=secrets)})
    return copy_start_timeouts(version, own)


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
    now: datetime,
) -> DesiredFleet:
    """Return the saved desired state, corrected to match the instances found at startup. The members get the
    versions that they actually run.

    Args:
        desired: The saved state.
        found: The instances that the previous load balancer process left behind.
        serving: The addresses that the previous load balancer had in rotation.

    Raises:
        BackendError: The saved state refers to a version that it does not contain.
    """
    members = {}
    for member in desired.members:
        identity = ReplicaIdentity(member.hostname, member.number)
        survivor = find_surviving_instance(identity, found, serving)
        members[identity] = survivor.version if survivor else desired.get_version(member.version)
    return _restore_deployment(desired.add_members(members), now)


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


def _restore_deployment(desired: DesiredFleet, now: datetime) -> DesiredFleet:
    """Return the desired state with its deployment records corrected after a restart.

    A deployment that was interrupted before its rollout is marked as rolled back. If the replicas run
    different versions, the returned state has a deployment that brings them all to the same version.
    """
    if (interrupted := desired.preparing) is not None:
        desired = desired.record(interrupted.interrupt(now))
    present = {member.version for member in desired.members}
    last = desired.latest
    stray = present - {desired.current}
    if last and last.stage in _RESUMED_STAGES and len(present) == 1 and stray & {*desired.served}:
        # Only a rollback replaces replicas before it is saved, which a full disk can prevent.
        desired = desired.roll_back(min(stray), "", now, "")
    elif stray and last is None:
        reason = "the load balancer found several versions, and no record of a deployment"
        desired = desired.begin(
            desired.get_version(max(stray)), DeploymentStage.ROLLING_BACK, now, reason=reason
        )
    elif stray and last is not None and last.stage in _RESUMED_STAGES:
        desired = desired.record(last.update(now, stage=_RESUMED_STAGES[last.stage]))
    return desired
