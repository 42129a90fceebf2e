"""Finds the process types that a version has run as a single writer: alone, and with `stop-first`. No I/O.

A deployment that raises such a count may bring the very code that lets several replicas share their data. A
rollback keeps the count, so the old version is marked, and `plan.checks.writers` keeps it from multiplying.
"""

from collections.abc import Collection

from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import WEB, ServiceSpec
from loadbalancer.fleet.model.update_order import forbids_second_writer, list_declared_data
from loadbalancer.platform.state.configuration import DesiredConfiguration
from loadbalancer.platform.state.deployment import Deployment

START_FIRST_ADVICE = 'if the data allows several writers, set update-order to "start-first"'


def list_single_writers(desired: DesiredConfiguration, spec: ServiceSpec) -> list[str]:
    """Return the process types that the current version, which has `spec`, runs alone with `stop-first`."""
    web_count = len(desired.members) + len(desired.surplus_members)
    running = {} if desired.is_removed else desired.worker_counts | {WEB: web_count}

    # After `down` or `scale 0`, only the configuration tells how many replicas there were.
    configured = _read_counts(desired.config or ServiceConfig(spec=spec))

    start_first = desired.config.start_first if desired.config else ()
    return [
        name
        for name in spec.process_types
        if (running.get(name) or configured.get(name, 1)) <= 1
        and forbids_second_writer(spec, name, start_first)
    ]


def list_types_with_data(desired: DesiredConfiguration, spec: ServiceSpec) -> list[str]:
    """Return the process types that write to declared data. A later version may let `scale` multiply them."""
    persist = desired.config.data.persist if desired.config else ()
    return [name for name in spec.process_types if list_declared_data(spec.for_process(name), persist, ())]


def describe_added_writers(
    old: ServiceSpec, new: ServiceSpec, persist: Collection[str], start_first: Collection[str]
) -> dict[str, str]:
    """Return the risk of each process type that `new` adds on the data of a service without a web process."""
    if old.has_web or not old.processes:
        return {}

    # A renamed worker starts after its predecessor has stopped, but a web process may get several replicas.
    # Until the new Procfile has been read, its types only seem to be gone.
    comparable = old if new.procfile_commands else strip_procfile(old)
    is_renamed = len(new.processes) <= len(comparable.processes)

    risks = {}
    for name in new.process_types:
        is_safe = name in old.process_types or (is_renamed and name != WEB) or {WEB, name} & {*start_first}
        if not is_safe and (paths := list_declared_data(new.for_process(name), persist, ())):
            risks[name] = (
                f"a new {name} process would write to {', '.join(paths)}, where "
                f"process.{old.processes[0].name} has its data; two database servers would corrupt it"
            )
    return risks


def list_multiplied_types(desired: DesiredConfiguration, record: Deployment) -> list[str]:
    """Return the process types whose `replicas` a deployment edits to more than one."""
    if record.config is None or desired.config is None:
        return []

    before, after = _read_counts(desired.config), _read_counts(record.config)
    return [name for name, count in after.items() if count > 1 and count != before.get(name)]


def _read_counts(config: ServiceConfig) -> dict[str, int]:
    """Return the configured replica count of each process type."""
    workers = {process.name: process.replicas for process in config.spec.processes}
    return {WEB: config.operation.replicas, **workers}
