"""Finds the data that leaves the site when one version takes the place of another.

A plan sees only the specs. A container may mount more: a seeded volume, or a `VOLUME` of its image.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import NamedTuple

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.values.mounts import list_data_mounts, list_detached_mounts
from loadbalancer.errors import LoadBalancerError
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.platform.state.deployment import Deployment, DeploymentStage, RollbackCause


class DetachedData(NamedTuple):
    """The data that only one of a deployment's versions uses, as phrases.

    Args:
        if_done: What leaves the site if the deployment succeeds, and what no plan could name.
        if_failed: What leaves the site if the old version returns.
    """

    if_done: tuple[str, ...] = ()
    if_failed: tuple[str, ...] = ()


async def add_implied_volumes(backend: Backend, version: ServiceVersion) -> ServiceSpec:
    """Return the spec of a version with all volumes that it mounts, as far as the engine can tell."""
    spec = version.spec
    with suppress(LoadBalancerError):  # The result is needed only for notes.
        if (seeder := backend.volume_seeder()) is not None:
            spec = _add_volumes(spec, await seeder.list_seeded_volumes(version))
        spec = _add_volumes(spec, await backend.list_image_volumes(version.model_copy(update={"spec": spec})))
    return spec


def _add_volumes(spec: ServiceSpec, volumes: Sequence[str]) -> ServiceSpec:
    return spec.model_copy(update={"volumes": tuple(dict.fromkeys((*spec.volumes, *volumes)))})


async def find_detached_data(
    backend: Backend, old: ServiceVersion | None, new: ServiceVersion, persist: Sequence[str]
) -> DetachedData:
    """Compare two versions, once the new one has been prepared."""
    if old is None or new.replicas_of is not None:
        return DetachedData()

    if persist and old.spec.files not in ("", new.spec.files):
        paths = await backend.folders().list_own_copies(old.spec.files, persist)
        return DetachedData(if_failed=tuple(f"the persistent path {path}" for path in paths))

    before = await add_implied_volumes(backend, old)
    after = await add_implied_volumes(backend, new)
    return compare_volumes(before.all_volumes, after.all_volumes, planned=old.spec.all_volumes)


def compare_volumes(before: Sequence[str], after: Sequence[str], *, planned: Sequence[str]) -> DetachedData:
    """Compare the volumes of two versions. `planned` are those of `before` that the plan has seen."""
    old_mounts = list_data_mounts(before)
    new_mounts = list_data_mounts(after)

    # Only an anonymous volume can be news. The plan has named it if it is in the spec, or if a new mount
    # takes its place.
    targets = [mount.target for mount in (*list_data_mounts(planned), *new_mounts)]
    dropped = [
        mount
        for mount in list_detached_mounts(old_mounts, new_mounts)
        if not mount.source and not any(map(PurePosixPath(mount.target).is_relative_to, targets))
    ]

    added = list_detached_mounts(new_mounts, old_mounts)
    return DetachedData(
        if_done=tuple(mount.describe() for mount in dropped),
        if_failed=tuple(dict.fromkeys(mount.describe() for mount in added)),
    )


def describe_detached_data(record: Deployment) -> list[str]:
    """Return the note for a deployment that has ended, if it needs one."""
    has_returned = record.stage is DeploymentStage.ROLLED_BACK and record.cause != RollbackCause.SUPERSEDED
    if record.stage is DeploymentStage.DONE:
        serving, data = record.new, record.detached_if_done
    elif has_returned and record.has_failed and record.old:
        serving, data = record.old, record.detached_if_failed
    else:
        return []

    note = (
        f"version {serving} does not use {', '.join(data)}; if another version has written anything there, "
        "it stays on the server, but the site does not show it now"
    )
    return [note] if data else []
