"""Finds the process types that a version has run as a single writer: alone, and with `stop-first`. No I/O.

A deployment that raises such a count may bring the very code that lets several replicas share their data. A
rollback keeps the count, so the old version is marked, and `deploy.writer_checks` keeps it from multiplying.
"""

from loadbalancer.api.defaults import DEFAULT_REPLICAS
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.service_spec import WEB, ServiceSpec
from loadbalancer.fleet.model.update_order import demands_stop_first
from loadbalancer.platform.state.configuration import DesiredConfiguration
from loadbalancer.platform.state.deployment import Deployment
from loadbalancer.platform.state.service_config import StoredConfig


def list_single_writers(desired: DesiredConfiguration, spec: ServiceSpec) -> list[str]:
    """Return the process types that the current version, which has `spec`, runs alone with `stop-first`."""
    counts = _read_counts(desired.applied or spec, desired.config) | desired.worker_counts

    # After `down`, only the configuration tells how many replicas there were.
    if not desired.is_removed:
        counts[WEB] = len(desired.members) + len(desired.surplus_members)

    start_first = desired.config.start_first if desired.config else ()
    return [
        name
        for name in spec.process_types
        if counts.get(name, 1) == 1 and demands_stop_first(spec, name, start_first)
    ]


def list_multiplied_types(desired: DesiredConfiguration, record: Deployment) -> list[str]:
    """Return the process types whose `replicas` a deployment edits to more than one."""
    if record.options is None or desired.applied is None:
        return []

    before = _read_counts(desired.applied, desired.config)
    after = _read_counts(record.options, record.config or desired.config)
    return [name for name, count in after.items() if count > 1 and count != before.get(name)]


def _read_counts(spec: ServiceSpec, config: StoredConfig | None) -> dict[str, int]:
    """Return the configured replica count of each process type."""
    web = RawOptions(config.operation).replicas if config else None
    workers = {process.name: process.replicas for process in spec.processes}
    return {WEB: DEFAULT_REPLICAS if web is None else web, **workers}
