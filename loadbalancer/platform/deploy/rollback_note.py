"""Tells a user which variables and workers a rollback changes, and what it cannot restore. No I/O.

A rollback restores a version's variables, including a secret that has been rotated since.
"""

from collections.abc import Collection, Iterable, Mapping

from loadbalancer.api.advice import format_keys
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import format_route
from loadbalancer.platform.state.config_merge import collect_masks
from loadbalancer.platform.state.deployment import Deployment
from loadbalancer.platform.state.desired import DesiredService


def describe_rollback_effects(desired: DesiredService, record: Deployment) -> str | None:
    """Return a note about what a user's running rollback changes. Return None if there is nothing to report,
    or if `record` is another kind of deployment. The note contains no value of a variable.
    """
    if record.old is None or not (record.is_manual_rollback and record.is_running):
        return None
    source = record.old if record.is_rolling_forward else record.new
    target = record.new if record.is_rolling_forward else record.old
    source_spec = desired.get_version(source).spec
    target_spec = desired.get_version(target).spec
    # Compose may have run such a service beside the earlier version, so the user expects it to stay.
    stopped_workers = [
        process.name
        for process in source_spec.processes
        if process.container_template and target_spec.get_process(process.name) is None
    ]
    before = _collect_variables(source_spec, excluded_types=stopped_workers)
    after = _collect_variables(target_spec)
    masks = collect_masks(source_spec, target_spec)
    restored = _list_names((key for key, value in after.items() if before.get(key) != value), masks)
    removed = _list_names(before.keys() - after.keys(), masks)

    sentences = []
    if restored:
        sentences.append(f"these variables get their values of version {target} back: {', '.join(restored)}")
    if removed:
        sentences.append(f"these variables are removed: {', '.join(removed)}")
    sentences += [
        f"{name} is not a worker of version {target}, so it stops until you run `up` again"
        for name in stopped_workers
    ]

    settings = desired.settings.get(target)
    if settings is not None and settings.kept_controls:
        keys = format_keys(settings.kept_controls)
        sentences.append(
            f"the rollback does not restore {keys}, because version {target} would admit more clients"
        )
    if settings is not None and settings.left_out_routes:
        routes = ", ".join(map(format_route, settings.left_out_routes))
        sentences.append(f"version {target} does not get {routes} back, which now belongs to another service")
        if settings.original is not None and settings.effective.hosts != settings.original.hosts:
            sentences.append(f"it keeps {', '.join(map(format_route, settings.effective.routes))} instead")
    return "; ".join(sentences) or None


def _list_names(keys: Iterable[tuple[str, str]], masks: Mapping[str, str]) -> list[str]:
    """Return the names to show. A variable that belongs to a process type is named `NAME (TYPE)`."""
    return [masks.get(name, name) + (f" ({process})" if process else "") for name, process in sorted(keys)]


def _collect_variables(spec: ServiceSpec, excluded_types: Collection[str] = ()) -> dict[tuple[str, str], str]:
    """Return a version's variables by name and process type, which is empty for those of the service."""
    variables = {(name, ""): value for name, value in spec.all_variables.items()}
    for process in spec.processes:
        if process.name in excluded_types:
            continue
        own = (process.container_template.env if process.container_template else {}) | dict(process.env)
        variables.update({(name, process.name): value for name, value in own.items()})
    return variables
