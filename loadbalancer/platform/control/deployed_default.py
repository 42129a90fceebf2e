"""Keeps an application that a user has deployed into a service `default` without a configured program.

Any top-level service key, such as `replicas`, starts the sample in `default`, and `deploy` can replace that.
The exception is `drain-timeout` beside `[service]` tables, because it also limits a shutdown. If only that
key is left, the file does not say whether `default` should go. A sample then goes, and an application stays.
"""

from collections.abc import Iterable
from dataclasses import replace

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.services import ServiceSettings, find_route_conflict, is_sample
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import LoadedConfig, ServiceEntry, index_by_name


def would_remove_default(default: ServiceSettings, previous: Iterable[ServiceEntry]) -> bool:
    """Return whether `default` was configured as the sample, and now sets nothing but a drain timeout."""
    settings = default.settings
    if default.has_replicas or settings.empty or "drain_timeout" not in settings.model_fields_set:
        return False

    entry = index_by_name(previous).get(DEFAULT_SERVICE)
    return entry is not None and not entry.project and entry.is_sample


def keep_application(
    loaded: LoadedConfig, default: ServiceSettings, saved: DesiredService | None
) -> LoadedConfig:
    """Return `loaded` with `default`, unless it runs the sample or another service takes its route.

    Args:
        saved: The state of `default`, or None if that is unknown.
    """
    if saved is not None and all(
        is_sample(saved.get_version(number).spec) for number in saved.serving_versions
    ):
        return loaded

    services = index_by_name(
        [ServiceEntry.from_service(replace(default, has_replicas=True)), *loaded.services]
    )
    if find_route_conflict(services.values()):
        return loaded
    return loaded.model_copy(update={"services": tuple(services.values())})
