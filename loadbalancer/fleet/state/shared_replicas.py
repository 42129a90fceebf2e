"""Lets versions that differ only in their cron jobs share their replicas. No I/O.

Cron jobs run beside the replicas, so changing one is no reason to restart them. The change is a version all
the same, and its rollout passes the running instances on to that version.
"""

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.state import config_merge
from loadbalancer.fleet.state.desired import DesiredFleet


def inherit_replicas(new: ServiceVersion, base: ServiceVersion) -> ServiceVersion:
    """Return the resolved version `new`, marked as keeping the replicas of `base` if only cron jobs differ.
    A version without any difference does not keep them, because it is a requested restart.
    """
    is_cron_change = config_merge.diff_options(base.spec, new.spec) == ["cron"]
    if not base.number or not is_cron_change or _identify_code(new) != _identify_code(base):
        return new
    return new.model_copy(update={"replicas_of": base.replicas_of or base.number})


def _identify_code(version: ServiceVersion) -> object:
    """Return what decides how replicas run, apart from the options. Each version reads its own Procfile."""
    return version.image_id, version.spec.files, dict(version.spec.procfile_commands)


def restore_inherited_version(instance: Instance, desired: DesiredFleet) -> ServiceVersion:
    """Return the version of an instance that was found at startup. The backend knows only the version in
    which the instance started, and the instance may have passed to another one since.
    """
    numbers = [member.version for member in desired.members if member.hostname == instance.identity.hostname]
    # Workers are not stored. If a rollout had already moved one on, it does so again when it resumes.
    numbers.append(desired.current)
    if desired.running is not None:
        numbers.append(desired.running.new)
    stored = {version.number: version for version in desired.versions}
    for version in filter(None, map(stored.get, numbers)):
        if version.number == instance.version.number:
            break
        if version.shares_replicas_with(instance.version):
            return version.for_process(instance.identity.process)
    return instance.version
