"""Names the data that leaves the site if a deployment fails after its version has begun to serve."""

from collections.abc import Sequence

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.values.mounts import list_data_mounts
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.platform.state.deployment import Deployment, DeploymentStage, RollbackCause


async def list_unshared_data(
    backend: Backend, old: ServiceVersion | None, new: ServiceSpec, persist: Sequence[str]
) -> list[str]:
    """Return the volumes and the persistent paths to which `new` can write, and that `old` does not read."""
    if old is None:
        return []

    if persist and old.spec.files not in ("", new.files):
        paths = await backend.folders().list_own_copies(old.spec.files, persist)
        return [f"the persistent path {path}" for path in paths]

    sources = _list_unmounted(new.all_volumes, old.spec.all_volumes)
    if sources and (seeder := backend.volume_seeder()) is not None:
        seeded = await seeder.list_seeded_volumes(old)
        sources = _list_unmounted(new.all_volumes, [*old.spec.all_volumes, *seeded])
    return [source if source.startswith("/") else f"the volume {source}" for source in sources]


def _list_unmounted(volumes: Sequence[str], mounted: Sequence[str]) -> list[str]:
    """Return the writable named volumes and host directories of `volumes` that `mounted` lacks."""
    known = {"", *(mount.source for mount in list_data_mounts(mounted))}
    sources = dict.fromkeys(mount.source for mount in list_data_mounts(volumes) if mount.is_writable)
    return [source for source in sources if source not in known]


def describe_unshared_data(record: Deployment) -> list[str]:
    """Return the note for a deployment that has failed, if it needs one."""
    has_returned = record.stage is DeploymentStage.ROLLED_BACK and record.cause != RollbackCause.SUPERSEDED
    if not (record.unshared_data and record.old and record.has_failed and has_returned):
        return []

    return [
        f"version {record.old} does not use {', '.join(record.unshared_data)}; if another version has "
        "written anything there, it stays on the server, but the site does not show it now"
    ]
