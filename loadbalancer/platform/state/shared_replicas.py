"""Lets versions share their replicas if no difference between them affects a running replica. No I/O.

A changed request setting, cron job or start timeout is no reason to restart the replicas. The change is a
version all the same, and its rollout passes the running instances on to that version.
"""

from loadbalancer.api.plan import list_keys
from loadbalancer.config.diff import KEY_BY_SPEC_FIELD, diff_part
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.settings import VERSION_OPTIONS
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.platform.state.desired import DesiredService

_RESTART_FREE_KEYS = {
    KEY_BY_SPEC_FIELD[trait.field] for trait in VERSION_OPTIONS.values() if not trait.restarts_replicas
}


def restarts_replicas(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Return whether two specs differ in an option that affects a running replica."""
    return not _RESTART_FREE_KEYS.issuperset(list_keys(diff_part(old, new)))


def inherit_replicas(
    new: ServiceVersion, base: ServiceVersion, *, has_new_settings: bool = False
) -> ServiceVersion:
    """Return the resolved version `new`, marked as keeping the replicas of `base` if they need no restart.
    A version from `deploy` never keeps them, because that command also asks for a restart.
    """
    has_reason = has_new_settings or bool(diff_part(base.spec, new.spec))
    needs_restart = new.cause == "deploy" or not has_reason or restarts_replicas(base.spec, new.spec)
    if needs_restart or not _has_same_code(new, base):
        return new
    return new.model_copy(
        update={
            "replicas_of": base.replicas_of or base.number,
            "default_heartbeat_host": base.default_heartbeat_host,
        }
    )


def _has_same_code(new: ServiceVersion, base: ServiceVersion) -> bool:
    """Compare what decides how replicas run, apart from the options. Each version reads its own Procfile."""
    return new.has_same_build(base) and dict(new.spec.procfile_commands) == dict(base.spec.procfile_commands)


def restore_inherited_version(instance: Instance, desired: DesiredService) -> ServiceVersion:
    """Return the version of an instance that was found at startup. The backend knows only the version in
    which the instance started, and the instance may have passed to another one since.
    """
    numbers = [member.version for member in desired.members if member.hostname == instance.identity.hostname]
    # Workers are not stored. If a rollout had already moved one on, it does so again when it resumes.
    if desired.current is not None:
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
