"""Recognizes a service whose earlier version may be unable to read its data, such as a database. No I/O."""

from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.values.mounts import list_data_mounts
from loadbalancer.platform.state.service_config import EffectiveConfig


def has_own_data(spec: ServiceSpec, config: EffectiveConfig) -> bool:
    """Return whether a version writes to data that no other service shares."""
    for mount in list_data_mounts(spec.all_volumes):
        if mount.is_writable and mount.source not in config.options.shared_volume:
            return True

    # Processes have no volumes. A service that gets no requests uses its persistent paths as one.
    return bool(config.options.persist) and not config.spec.has_web


def check_database_downgrade(
    running: ServiceVersion, target: ServiceVersion, config: EffectiveConfig
) -> list[PlanNote]:
    """Return the question before a rollback starts another release of a database on its files.

    A database is taken to be a service that gets no requests, and whose program is not the project's own
    code. An application with a volume of uploads, or a worker, can therefore roll back without a question.
    """
    spec = running.spec
    if spec.has_web or not has_own_data(spec, config):
        return []

    is_same_image = running.image == target.image and running.has_same_image(target)
    has_other_image = not (is_same_image or spec.code)
    has_other_program = not spec.image and _list_programs(spec) != _list_programs(target.spec)
    if not (has_other_image or has_other_program):
        return []

    message = (
        f"version {running.number} may have upgraded its data, which version {target.number} may then "
        "refuse or damage; make a backup first"
    )
    return [make_data_note("", "detaches_data", message, is_edited=False)]


def _list_programs(spec: ServiceSpec) -> set[str]:
    return {process.command.partition(" ")[0] for process in spec.processes}
