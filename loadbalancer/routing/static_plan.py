"""Describes which versions' static files a service serves. No I/O.

The pool publishes a plan next to its routing snapshot, and proxy processes and standbys receive copies of
it.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class StaticVersion:
    """The static files of one version, and where they are copied from.

    Args:
        key: The name of the version's manifest in the store.
        mounts: Pairs of URL prefix and directory. A prefix has no trailing slash, so the root is empty.
        image: The name of the image that contains the directories, or empty if replicas are processes.
        folder: The version folder that contains the directories. If it and `image` are both empty, the
            directories are relative to the load balancer's working directory.
        private: The path prefixes that were private when a retained version last served, and no longer are.
        image_origin: The value of the image's `ImageOrigin`, which tells whether a node may pull it.
    """

    key: str
    mounts: tuple[tuple[str, str], ...]
    image: str = ""
    image_id: str | None = None
    folder: str = ""
    private: tuple[str, ...] = ()
    image_origin: str | None = None


@dataclass(frozen=True, slots=True)
class StaticPlan:
    """The versions whose files a service serves, in order of precedence.

    Args:
        directory: The store that holds the files on this machine.
        current: The version that is served, or None if it has no static files.
        other: During a rollout, the other version that has replicas, if it has static files.
        retained: The remaining versions, newest first. Only their files below `asset_paths` are served.
        spa: Whether a navigation to an unknown path gets `index.html`.
        asset_paths: The URL prefixes of `--asset-path`, without a trailing slash.
        needs_replicas: Whether paths without a file belong to replicas, even while there are none.
    """

    directory: str
    current: StaticVersion | None
    other: StaticVersion | None = None
    retained: tuple[StaticVersion, ...] = ()
    spa: bool = False
    asset_paths: tuple[str, ...] = ()
    needs_replicas: bool = False

    @property
    def serving(self) -> tuple[StaticVersion, ...]:
        """The versions whose files are served at every path."""
        return tuple(version for version in (self.current, self.other) if version is not None)

    @property
    def versions(self) -> tuple[StaticVersion, ...]:
        """All versions of which any file is served."""
        return (*self.serving, *self.retained) if self.asset_paths else self.serving
