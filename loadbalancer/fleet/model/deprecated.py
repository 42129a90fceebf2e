"""Members that the model's classes had in earlier releases, and that a user's program may still call.

They are added at run time, so type checkers do not see them and new code cannot rely on them.
`fleet.adapters` covers the other direction: the old methods that such a backend implements.
"""

import functools
from collections.abc import Collection, Sequence
from operator import attrgetter
from pathlib import PurePath
from typing import Any, cast

from loadbalancer.util.deprecation import ClassT, renamed_field, warn_deprecated

_HEALTH_FIELDS = {
    "abandoned": "finished_orphans",
    "freezes": "freezes",
    "last_heartbeat_at": "last_heartbeat_at",
    "missed_at_deferral": "missed_at_deferral",
    "outage": "outage",
    "probe_history": "probe_history",
    "readiness_failure": "readiness_failure",
    "thawed_at": "thawed_at",
    "unanswered": "unanswered",
}
"""The former fields of `Instance`, each with its name in `InstanceHealth`."""


def add_state_methods(backend_class: ClassT) -> ClassT:
    """Give `Backend` the members that are now those of its `storage`."""
    patched: Any = backend_class

    def get_storage(backend: Any, member: str) -> Any:
        # A current backend may be its own storage, and inherit these members from a base class that is listed
        # after `Backend`. The call is then meant for that class, and `backend.storage` would lead back here.
        if backend.storage is backend:
            return super(patched, backend)

        warn_deprecated(f"Backend.{member}", f"Backend.storage.{member}", stacklevel=4)
        return backend.storage

    async def read_state(self: Any) -> str:
        return cast(str, await get_storage(self, "read_state").read_state())

    async def write_state(self: Any, text: str, images: Collection[str] | None = None) -> None:
        await get_storage(self, "write_state").write_state(text)
        if images is None:
            return

        if text:
            await self.retain_artifacts(images)
        else:
            await self.remove_artifacts()

    def get_reset_command(self: Any) -> str:
        return cast(str, get_storage(self, "reset_command").reset_command)

    patched.read_state = read_state
    patched.write_state = write_state
    patched.reset_command = _InheritedAttribute(get_reset_command)
    return backend_class


class _InheritedAttribute:
    """Like a read-only `property`, except that an instance may set an attribute of the same name."""

    def __init__(self, get: Any) -> None:
        self._get = get

    def __get__(self, instance: object, _owner: type) -> object:
        return self if instance is None else self._get(instance)


def add_optional_members(backend_class: type, interfaces: Sequence[type]) -> None:
    """Give `Backend` the defaults of the optional interfaces, whose members it had itself up to 1.5.0."""
    patched: Any = backend_class

    for interface in interfaces:
        for name in vars(interface):
            if not name.startswith("_"):
                setattr(patched, name, _MovedMember(patched, interface, name))

    def hold_paths(self: Any, paths: Sequence[str]) -> None:
        """Do nothing. Release 1.2.0 called this method where `follow_persist` now suffices."""
        return

    patched.hold_paths = hold_paths


class _MovedMember:
    """A member that has moved from `Backend` to an optional interface."""

    def __init__(self, backend_class: Any, interface: type, name: str) -> None:
        self._backend_class = backend_class
        self._name = name
        self._interface = interface
        self.__func__ = getattr(interface, name)
        """The default, under the name at which Python's own method wrappers show what they wrap."""

    def __get__(self, instance: object, owner: type) -> object:
        # In `class Cloud(Backend, CloudImages)`, the default must not hide the method of `CloudImages`.
        bases = owner.__mro__
        if self._interface in bases[bases.index(self._backend_class) :]:
            return getattr(super(self._backend_class, owner if instance is None else instance), self._name)

        default = self.__func__
        return default.__get__(instance, owner) if callable(default) else default


def add_spec_alias(instance_class: ClassT) -> ClassT:
    return renamed_field("spec", "identity")(instance_class)


def add_old_instance_members(instance_class: ClassT) -> ClassT:
    """Give `Instance` its old arguments, and the members that it had up to 1.8.0."""
    patched: Any = instance_class
    for old, new in _HEALTH_FIELDS.items():
        setattr(patched, old, _forward_to_health(new))
    patched.missed_heartbeats = property(attrgetter("health.missed_heartbeats"))
    patched.may_be_working = property(_may_be_working)
    patched.is_stuck = property(_is_stuck)

    patched.overlaps_freeze_since = lambda self, time: self.health.overlaps_freeze_since(time)
    patched.excuse_for_freeze = lambda self: self.health.excuse_for_freeze()
    patched.record_outage = lambda self, outage: self.health.record_outage(outage)
    patched.mark_alive = lambda self, now: self.health.mark_alive(now)
    patched.confirm_abandoned = lambda self, count: self.health.confirm_orphans(count)

    current_init = patched.__init__

    @functools.wraps(current_init)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        moved = {name: kwargs.pop(name) for name in _HEALTH_FIELDS if name in kwargs}
        current_init(self, *args, **kwargs)
        for name, value in moved.items():
            setattr(self, name, value)

    patched.__init__ = init
    return add_spec_alias(instance_class)


def _may_be_working(instance: Any) -> bool:
    upstream = instance.upstream
    has_orphans = upstream is not None and upstream.work.orphaned > instance.health.finished_orphans
    return bool(instance.has_pending_requests or instance.has_open_requests or has_orphans)


def _is_stuck(instance: Any) -> bool:
    is_on_probation = instance.upstream is not None and instance.upstream.is_on_probation
    return bool(is_on_probation or instance.health.unanswered.stands_out)


def _forward_to_health(name: str) -> property:
    return property(attrgetter(f"health.{name}"), lambda self, value: setattr(self.health, name, value))


def add_old_replica_members(replica_class: ClassT) -> ClassT:
    """Give `Replica` the properties that it had in 1.13.0."""

    def list_own_instances(replica: Any) -> Any:
        warn_deprecated("Replica.own_instances", "Replica.is_successor", stacklevel=3)
        is_down = replica.lost_instance is not None
        return [
            instance
            for instance in replica.live_instances
            if not (is_down and replica.is_successor(instance))
        ]

    def get_outdated_lost_instance(replica: Any) -> Any:
        warn_deprecated("Replica.outdated_lost_instance", "Replica.replacement", stacklevel=3)
        return replica.lost_instance if replica.replacement is not None else None

    patched: Any = replica_class
    patched.own_instances = property(list_own_instances)
    patched.outdated_lost_instance = property(get_outdated_lost_instance)
    return replica_class


def add_select_files(data_class: ClassT) -> ClassT:
    """Give `ContainerData` the method with which a seeder of 1.4.0 finds the files for a volume."""
    patched: Any = data_class
    patched.select_files = lambda self, mount: [
        file for file in self.files if file.directory == PurePath(mount.target)
    ]
    return data_class


def accept_disposable(seeder_class: ClassT) -> ClassT:
    """Let a `VolumeSeeder` be called as in 1.4.0, with `disposable`. Such a call returns volume names.

    The argument has no effect, because a new volume now gets all files.
    """
    patched: Any = seeder_class
    current_list = patched.list_volumes_to_seed
    current_seed = patched.seed

    @functools.wraps(current_list)
    async def list_volumes_to_seed(self: Any, spec: Any, disposable: Any = None, **kwargs: Any) -> Any:
        if disposable is None:
            return await current_list(self, spec, **kwargs)

        warn_deprecated("list_volumes_to_seed(spec, disposable)", "list_volumes_to_seed(spec)", stacklevel=3)
        return [volume.mount.source for volume in await current_list(self, spec)]

    async def seed_with_disposable(self: Any, spec: Any, disposable: Any, guard: Any) -> list[str]:
        warn_deprecated("seed(spec, disposable, guard)", "seed(spec, guard)", stacklevel=4)
        return [kept.copy for kept in await current_seed(self, spec, guard)]

    @functools.wraps(current_seed)
    async def seed(self: Any, *args: Any, **kwargs: Any) -> Any:
        has_disposable = len(args) + len(kwargs) == 3
        method = seed_with_disposable if has_disposable else current_seed
        return await method(self, *args, **kwargs)

    patched.list_volumes_to_seed = list_volumes_to_seed
    patched.seed = seed
    return seeder_class
