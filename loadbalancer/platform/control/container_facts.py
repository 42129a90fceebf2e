"""Looks into the containers that a command would remove. `plan.checks.containers` says what it finds.

A plan gets its facts from `list_inspections` and `inspect_multiplied`. A backup calls `inspect_replicas`. A
restart that nobody has ordered asks `find_data_loss`, and the autoscaler asks `find_scale_down_loss`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePath

from loadbalancer.api.problems import Problem
from loadbalancer.config.service_spec import WEB, ServiceSpec, ServiceVersion, get_spec
from loadbalancer.config.values.mounts import (
    list_added_mounts,
    list_data_mounts,
    list_writable_targets,
    parse_mount,
)
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules, NewVolume
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import sort_for_keeping
from loadbalancer.fleet.model.update_order import UpdateOrders, demands_stop_first
from loadbalancer.platform.plan.change import ChangePlan, Edit, Trigger
from loadbalancer.platform.plan.checks.containers import (
    DataSettings,
    InspectedContainers,
    check_containers,
    find_autoscaling_limit,
)
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import ServiceEntry


def list_inspections(
    plan: ChangePlan, services: Mapping[str, Service], make_backend: Callable[[ServiceEntry], FullBackend]
) -> Iterator[Awaitable[InspectedContainers]]:
    """Yield an inspection for each service from which a plan may remove containers.

    Args:
        services: The running services. A start has none, and looks at what the last run has left behind.
    """
    # A Compose project gets this plan after its other services have changed, so its client has checked.
    for edit in plan.edits:
        if edit.change and (desired := edit.observed.desired) and not edit.entry.options.container_template:
            yield _inspect_edit(edit, desired, services.get(edit.name), make_backend)

    for entry, desired, was_wanted in plan.removals:
        if desired is not None and was_wanted and entry.name not in services:
            yield _inspect_survivors(make_backend(entry), entry, desired)

    removed = {removal.entry.name for removal in plan.removals if removal.was_wanted}
    for name in sorted({*removed, *plan.request.removed}):
        if (service := services.get(name)) is not None:
            yield inspect_replicas(service, service.pool.replica_set.all_replicas)

    for name, (running, version) in plan.request.targets.items():
        if (service := services.get(name)) is not None:
            replicas = service.pool.replica_set.all_replicas
            replaced = [replica for replica in replicas if version is None or not _runs(replica, version)]
            if replaced or (running and version and not running.shares_replicas_with(version)):
                yield inspect_replicas(service, replaced, version.spec if version else None)

    for name, change in plan.request.replicas.items():
        if (service := services.get(name)) is not None:
            pool = service.pool
            leaving = [
                replica for replica in pool.replica_set.all_replicas if replica.hostname in change.hostnames
            ]
            is_restart = plan.request.trigger is Trigger.RESTART
            yield inspect_replicas(
                service, leaving, pool.running_spec if is_restart else None, is_restart=is_restart
            )


def inspect_multiplied(
    plan: ChangePlan, services: Mapping[str, Service], make_backend: Callable[[ServiceEntry], FullBackend]
) -> Iterator[Awaitable[InspectedContainers]]:
    """Yield an inspection for each single web replica that keeps its container, and gets a second one."""
    for edit in plan.edits:
        desired, options = edit.observed.desired, edit.entry.options
        if not (edit.change and desired) or edit.replaces_replicas or options.container_template:
            continue

        # A count from `scale` stays, unless `replicas` is edited.
        count = options.fixed_replicas or 0
        if len(desired.members) == 1 < count and count != desired.applied_replicas:
            if service := services.get(edit.name):
                members = service.pool.replica_set.members()
                yield inspect_replicas(service, members, disposable=options.disposable)
            else:
                yield _inspect_survivors(make_backend(edit.entry), edit.entry, desired)

    for name, change in plan.request.replicas.items():
        if (service := services.get(name)) is not None:
            members = service.pool.replica_set.members()
            if len(members) == 1 < change.counts.get(WEB, 0):
                yield inspect_replicas(service, members)


async def _inspect_edit(
    edit: Edit,
    desired: DesiredService,
    service: Service | None,
    make_backend: Callable[[ServiceEntry], FullBackend],
) -> InspectedContainers:
    config = edit.entry.to_config(edit.spec)
    new = edit.new_spec if edit.replaces_replicas else None

    # When autoscaling ends, a count below `min-replicas` applies although it has not been edited.
    count = config.operation.fixed_replicas
    if count is None or count == desired.applied_replicas:
        count = config.operation.max_replicas
    is_lowered = count < len(desired.members)

    limit = None if new else find_autoscaling_limit(desired.config, config)
    if not (new or limit or is_lowered):
        return InspectedContainers(edit.name)

    autoscaled_to = None if is_lowered else limit
    if service is None:
        return await _inspect_survivors(make_backend(edit.entry), edit.entry, desired, new, autoscaled_to)

    replica_set = service.pool.replica_set
    replicas = replica_set.all_replicas if new else replica_set.replicas
    if not (new or limit):
        replicas = sort_for_keeping(replica_set.members())[count:]
    return await inspect_replicas(
        service, replicas, new, edit.entry.options.disposable, may_seed=True, autoscaled_to=autoscaled_to
    )


async def _inspect_survivors(
    backend: FullBackend,
    entry: ServiceEntry,
    desired: DesiredService,
    new: ServiceSpec | None = None,
    autoscaled_to: int | None = None,
) -> InspectedContainers:
    """Like `inspect_replicas`, for the containers of a service that has not been opened."""
    running, disposable = get_spec(desired.expected_version), entry.options.disposable
    volumes = (new or running).volumes

    # Only a new named volume gets a copy of what lies below its mount point.
    added = list_added_mounts(running.volumes, volumes)
    existing = await _list_volume_names(backend)
    hiding = [mount for mount in added if mount.source.startswith("/") or mount.source in existing]
    seeded = [PurePath(mount.target) for mount in added if mount not in hiding]

    rules = ContainerRules(disposable, mounts=list_writable_targets(hiding), seeded=seeded)
    containers = await backend.inspect_survivors(rules)
    settings = DataSettings(
        volumes,
        disposable,
        to_seed=(),
        autoscaled_to=autoscaled_to,
        is_project=bool(entry.project),
        existing_volumes=existing,
    )
    return InspectedContainers(entry.name, containers, settings)


async def _list_volume_names(backend: FullBackend) -> Collection[str]:
    with suppress(BackendError):  # The inspection of the containers reports that the engine fails.
        return await backend.list_volume_names()
    return ()


async def inspect_replicas(
    service: Service,
    replicas: Sequence[Replica],
    new: ServiceSpec | None = None,
    disposable: Collection[str] | None = None,
    *,
    may_seed: bool = False,
    is_restart: bool = False,
    autoscaled_to: int | None = None,
) -> InspectedContainers:
    """Return what the replicas' containers have written, or why that is unknown.

    Args:
        new: The spec of the containers that replace them, or None if none do. Their anonymous volumes then
            wait for the replicas to return.
        disposable: The entries of `disposable`, if they are not those in effect.
        may_seed: Whether `new` is deployed as a new version, whose new volumes start with the files.
        is_restart: Whether the same version starts again. A container then keeps its data, if it can.
        autoscaled_to: See `DataSettings`.
    """
    replicas = sorted(replicas, key=_rank_replica)
    running = service.desired.current_version or service.pool.version
    versions = [instance.version for replica in replicas for instance in replica.instances]
    if running is None or not any(version.spec.image for version in (running, *versions)):
        return InspectedContainers(service.name)
    if disposable is None:
        disposable = service.effective_config.data.disposable

    seeder = service.backend.volume_seeder()
    to_seed: list[NewVolume] | None = [] if seeder else None
    if seeder and new and may_seed:
        try:
            to_seed = await seeder.list_volumes_to_seed(new, compare=True)
        except BackendError as error:
            return InspectedContainers(service.name, [ContainerData("", problem=str(error))])

    seeded = [directory for volume in to_seed or () for directory in volume.directories]
    mounts = list_writable_targets(list_data_mounts(new.volumes if new else ()))

    replica_set = service.pool.replica_set
    orders = replica_set.get_update_orders()
    inspections, stopped = [], set()
    for replica in replicas:
        live = [
            instance
            for instance in replica.instances
            if instance.id and instance.phase is not InstancePhase.STOPPING
        ]
        if replica.is_member and not live:
            stopped.add(replica.identity)

        for instance in live:
            if not (is_restart and instance.is_resumable):
                anonymous = _list_abandoned_volumes(replica, instance, new, orders) if new else []
                rules = ContainerRules(disposable, anonymous, mounts, seeded)
                inspections.append(service.backend.inspect_files(instance, rules))
    containers = list(await asyncio.gather(*inspections))

    # A program may save its data only when it is stopped, so even a sleeping site can have some.
    if new and not replica_set.members():
        stopped.update(service.backend.list_reusable(running))
    if stopped and not is_restart:
        rules = ContainerRules(disposable, mounts=mounts, seeded=seeded)
        containers += await service.backend.inspect_stopped(stopped, running, rules)

    has_files = any(container.files for container in containers)
    spec = new or service.pool.running_spec
    settings = DataSettings(
        spec.all_volumes,
        disposable,
        to_seed,
        is_compose=spec.container_template is not None,
        previous=service.pool.running_spec.volumes,
        autoscaled_to=autoscaled_to,
        is_project=bool(service.effective_config.project),
        existing_volumes=await _list_volume_names(service.backend) if has_files else (),
        workers=[replica.hostname for replica in replicas if replica.is_worker],
    )
    return InspectedContainers(service.name, containers, settings)


async def _find_loss(
    service: Service, replicas: Sequence[Replica], new: ServiceSpec | None, *, ignore_unreadable: bool
) -> Problem | None:
    """Return which data would leave with the replicas' containers, or else why that is unknown."""
    name, containers, settings = await inspect_replicas(service, replicas, new)
    if ignore_unreadable:
        containers = [replace(container, problem="") for container in containers]

    findings = list(check_containers(name, containers, settings))
    return Problem(findings[-1].message) if findings else None


async def find_data_loss(
    service: Service, instance: Instance, ignore_unreadable: bool = False
) -> Problem | None:
    """Return which data the restart of an instance would discard and how to keep it, or None.

    A container that cannot be inspected counts as having data, unless `ignore_unreadable` is set.
    """
    replica_set = service.pool.replica_set
    if replica_set.options.copies_state and not instance.identity.is_worker and replica_set.size < 2:
        return Problem("no other replica has a copy of its state", "run a second replica")
    if instance.is_resumable:
        return None  # The same container starts again, with its files.

    replicas = [replica for replica in replica_set.all_members() if instance in replica.instances]
    return await _find_loss(service, replicas, service.pool.running_spec, ignore_unreadable=ignore_unreadable)


async def find_scale_down_loss(service: Service, replica: Replica) -> Problem | None:
    """Return which data autoscaling would discard with a replica and how to keep it, or None.

    That is the data about which `scale` would ask. A container that cannot be inspected may have some too.
    """
    # Some nodes of a Swarm can never be inspected. But a failed check does not refute data that was found.
    is_on_node = any(instance.node for instance in replica.instances)
    is_excused = is_on_node and replica.hostname not in service.pool.autoscaler.scale_down_check.list_kept()

    return await _find_loss(service, [replica], None, ignore_unreadable=is_excused)


def _runs(replica: Replica, version: ServiceVersion) -> bool:
    """Return whether a replica can pass to `version` with its containers, including one that has stopped."""
    versions = [instance.version for instance in replica.instances] or [replica.version]
    return all(own.shares_replicas_with(version) for own in versions)


def _rank_replica(replica: Replica) -> tuple[bool, str, int]:
    return replica.is_worker, replica.identity.process, replica.identity.number


def _list_abandoned_volumes(
    replica: Replica, instance: Instance, new: ServiceSpec, orders: UpdateOrders
) -> list[str]:
    """Return the mount points of the anonymous volumes whose files the replica's next container lacks."""
    is_inherited = (
        orders.is_single(replica)
        or orders.is_stop_first_chosen(replica)
        or demands_stop_first(new, replica.identity.process)
        or new.container_template is not None
    )
    if not is_inherited:
        return list(instance.anonymous_volumes)

    added = set(new.volumes) - set(instance.version.spec.volumes)
    named = [PurePath(mount.target) for mount in map(parse_mount, added) if mount.source]
    return [
        target for target in instance.anonymous_volumes if any(path.is_relative_to(target) for path in named)
    ]
