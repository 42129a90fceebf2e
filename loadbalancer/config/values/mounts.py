"""Tells which data a volume mount refers to. No I/O."""

from collections.abc import Collection, Iterable
from pathlib import PurePosixPath
from posixpath import normpath
from typing import NamedTuple

_SYSTEM_DIRECTORIES = ("/dev", "/proc", "/run", "/sys", "/var/run")
"""These hold devices and sockets, which many containers mount and nobody stores data in."""


class Mount(NamedTuple):
    """A volume or bind mount. The source of an anonymous volume is empty."""

    source: str
    target: str
    is_writable: bool

    @property
    def data_key(self) -> tuple[str, str]:
        """What identifies the data: the source, or the mount point of an anonymous volume."""
        return self.source, "" if self.source else self.target

    def describe(self) -> str:
        return f"the volume {self.source}" if self.source else f"the anonymous volume at {self.target}"


def parse_mount(volume: str) -> Mount:
    """Parse a valid value of `--volume`, and normalize its paths."""
    if ":" not in volume:
        return Mount("", normpath(volume), is_writable=True)
    source, _, rest = volume.partition(":")
    target, _, options = rest.partition(":")
    return Mount(normpath(source), normpath(target), is_writable="ro" not in options.split(","))


def list_data_mounts(volumes: Iterable[str]) -> list[Mount]:
    """Return the mounts that can hold an application's data."""
    return [
        mount
        for mount in map(parse_mount, volumes)
        if not any(map(PurePosixPath(mount.source).is_relative_to, _SYSTEM_DIRECTORIES))
    ]


def list_data_paths(volumes: Iterable[str], persist: Iterable[str]) -> list[str]:
    """Return where a program writes its declared data: the persistent paths, and the writable volumes."""
    return [*persist, *(mount.target for mount in list_data_mounts(volumes) if mount.is_writable)]


def list_added_mounts(before: Iterable[str], after: Iterable[str]) -> list[Mount]:
    """Return the writable mounts of `after` that lie in no named volume or bind mount of `before`."""
    existing = [mount.target for mount in map(parse_mount, before) if mount.source]
    writable = [mount for mount in list_data_mounts(after) if mount.source and mount.is_writable]
    return [mount for mount in writable if not any(map(PurePosixPath(mount.target).is_relative_to, existing))]


def list_detached_mounts(before: Iterable[Mount], after: Iterable[Mount]) -> list[Mount]:
    """Return the writable mounts of `before` whose data `after` does not mount anywhere."""
    kept = {mount.data_key for mount in after}
    return [mount for mount in before if mount.is_writable and mount.data_key not in kept]


def list_hiding_mounts(before: Collection[Mount], after: Iterable[Mount]) -> list[tuple[Mount, Mount]]:
    """Return each new mount of `after` that hides a part of a writable mount of `before`, with that mount."""
    targets = {mount.target for mount in before}
    return [
        (inner, outer)
        for inner in after
        for outer in before
        if inner.target not in targets
        and outer.is_writable
        and PurePosixPath(inner.target).is_relative_to(outer.target)
    ]


def list_writable_targets(mounts: Iterable[Mount]) -> list[str]:
    """Return where named volumes and directories of the host are mounted for writing."""
    return [mount.target for mount in mounts if mount.source and mount.is_writable]
