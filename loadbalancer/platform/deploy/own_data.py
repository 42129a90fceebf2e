"""Recognizes a service whose earlier version may be unable to read its data, such as a database. No I/O."""

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.mounts import list_data_mounts
from loadbalancer.platform.state.effective_config import EffectiveConfig


def has_own_data(spec: ServiceSpec, config: EffectiveConfig) -> bool:
    """Return whether a version writes to data that no other service shares."""
    for mount in list_data_mounts(spec.all_volumes):
        if mount.is_writable and mount.source not in config.data.shared_volume:
            return True

    # Processes have no volumes. A service that gets no requests uses its persistent paths as one.
    return bool(config.data.persist) and not config.spec.has_web
