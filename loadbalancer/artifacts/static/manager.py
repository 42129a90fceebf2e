"""Copies the static files of a service's versions into a `StaticStore`, and removes those of old versions.

Each load balancer has stores of its own. They are a cache: files that are missing, as on a new standby, are
copied again from the version's image or folder. A version that is stored is never copied again.

A new copy from a folder includes what the program has written there meanwhile. A version that has neither an
image nor a folder gets the current contents of the `static` directory. Until a standby has copied a new
version, it serves the files of the previous one, and a request for a file that only the new one has waits up
to 5 s.
"""

import asyncio
import fcntl
import os
import tarfile
import tempfile
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from typing import IO

import structlog

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.disk import run_disk_io
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.static.checks import find_own_charsets, find_stale_copies
from loadbalancer.artifacts.static.store import (
    OWN_CHARSET_MARK,
    STALE_MARK,
    StaticManifest,
    StaticStore,
    add_composed_names,
    compute_value,
    format_value,
)
from loadbalancer.artifacts.static.tree import (
    StaticTree,
    StoreFile,
    TooManyLinksError,
    read_archive,
    read_directory,
)
from loadbalancer.config.admin_paths import is_admin_target
from loadbalancer.config.image_record import ImageOrigin, ImageRecord
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.routing.static_plan import StaticPlan, StaticVersion
from loadbalancer.util import private_files
from loadbalancer.util.backoff import backoff_delays
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.util.waiting import wait_for_first

CopyFromImage = Callable[[StaticVersion, str, IO[bytes]], Awaitable[str | None]]
"""Writes a directory of a version's image to a tar archive. See `ArtifactSupport.copy_from_image`."""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 1.0, 300.0
"""The limits of the delay between attempts to copy the files of a version."""

log = structlog.get_logger(__name__)


class StaticCache:
    """The directory in which one load balancer stores the static files of all its services.

    Args:
        preferred: The directory to use. If another running load balancer uses it, as when two containers
            share a volume, a number is appended.
        lb_prefix_only: Whether the admin API leaves `/add`, `/rm` and `/rep` to the services.
        withheld: The server's configuration and secret files. The caller may add to them later.
    """

    def __init__(
        self, preferred: Path, *, lb_prefix_only: bool = False, withheld: Collection[Path] = ()
    ) -> None:
        self.withheld = withheld
        self._preferred = preferred
        self.lb_prefix_only = lb_prefix_only
        self._stack = ExitStack()
        self.locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Serializes the changes to each service's store."""
        self.is_used = os.path.exists(preferred)
        """Whether any files may be stored. Nothing is created until a service has static files."""

    @cached_property
    def root(self) -> Path:
        """The directory, which is created and locked on first use."""
        self.is_used = True
        with suppress(OSError):  # Storing the first file reports the error.
            for number in count(1):
                path = self._preferred if number == 1 else Path(f"{self._preferred}.{number}")
                private_files.make_folder(path)
                descriptor = os.open(path, os.O_RDONLY)
                self._stack.callback(os.close, descriptor)
                with suppress(BlockingIOError):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    return path
        return self._preferred

    def close(self) -> None:
        """Unlock the directory."""
        self._stack.close()


class StaticFileManager:
    """Keeps the store of one service in line with its `StaticPlan`.

    Args:
        service: The service name.
        copy_from_image: Reads the directories of versions that have an image.
    """

    def __init__(self, cache: StaticCache, service: str, copy_from_image: CopyFromImage) -> None:
        self._cache = cache
        self._service = service
        self._copy_from_image = copy_from_image
        self._plan: StaticPlan | None = None
        self._rollback_keys: frozenset[str] = frozenset()
        self._prepared = ""
        """The key of the version that `prepare` stored last, until a plan lists it."""
        self._latest = ""
        """The key of the version that was stored last. The next one is made from its difference to that."""
        self._stored: set[str] = set()
        """The keys of the versions that are known to be stored."""
        self._errors: dict[str, str] = {}
        """Why the background task could not store a version, by key."""
        self._changed = asyncio.Event()
        self._task: SupervisedTask | None = None

    @cached_property
    def store(self) -> StaticStore:
        return StaticStore(self._cache.root / self._service)

    def find_problem(self) -> str | None:
        """Return None if the files that should be served are stored. Otherwise, return why their copy has
        failed, or "" while its first attempt is running.
        """
        current = self._plan.current if self._plan else None
        if current is None or current.key in self._stored:
            return None
        return self._errors.get(current.key, "")

    async def prepare(self, version: StaticVersion) -> None:
        """Store the files of a version that is about to be served.

        Raises:
            BackendError: A directory is missing or empty, or its files cannot be stored.
        """
        self._prepared = version.key
        await self._store_version(version)

    async def has_changed(self, version: StaticVersion) -> bool:
        """Return whether the directories of a stored version now hold other files. Errors are raised as in
        `prepare`.
        """
        store = self.store
        async with self._cache.locks[self._service]:
            if not await run_disk_io(store.root, partial(store.has, version.key)):
                return False
            stored = await run_disk_io(store.root, partial(store.read_manifest, version.key, {}))
            present = await self._read_files(version, compute_value, {})
        return present != {path: value for path, value in stored.items() if path.startswith(b"/")}

    async def read_manifest(self, version: StaticVersion) -> StaticManifest:
        """Return a version's files under all their names. Errors are raised as in `prepare`."""
        store = self.store
        await self._store_version(version)  # A standby that has just taken over may still lack them.
        async with self._cache.locks[self._service]:
            manifest = await run_disk_io(store.root, partial(store.read_manifest, version.key, {}))

        add_composed_names(manifest)
        return manifest

    def retain(self, plan: StaticPlan | None, rollback_keys: frozenset[str] = frozenset()) -> None:
        """In the background, store the versions that `plan` serves and remove those that it does not list.

        Args:
            rollback_keys: The keys of versions that stay even if `plan` does not list them.
        """
        if self._task is not None and (plan, rollback_keys) == (self._plan, self._rollback_keys):
            return
        self._plan, self._rollback_keys = plan, rollback_keys
        self._changed.set()
        if self._task is None and (plan is not None or self._cache.is_used):
            self._task = SupervisedTask(self._run, "static files")
            self._task.start()

    async def close(self, *, remove: bool = False) -> None:
        """Stop the background work. With `remove`, also delete the service's files."""
        if self._task is not None:
            await self._task.stop()
        if remove and self._cache.is_used:
            self._plan, self._rollback_keys, self._prepared = None, frozenset(), ""
            await self._prune()

    async def _run(self) -> None:
        delays = backoff_delays(INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        while True:
            self._changed.clear()
            plan, failed = self._plan, []
            for version in plan.versions if plan else ():
                try:
                    if await self._store_version(version) and not (version.image or version.folder):
                        log.warning(
                            "a version's static files were lost",
                            code=LogCode.STATIC_FILES_UNAVAILABLE,
                            reason=f"{self.store.root} lacked them; the working directory's replace them",
                        )
                except LoadBalancerError as error:
                    failed.append(version)
                    self._errors[version.key] = str(error)
                    log.warning(
                        "cannot copy static files", code=LogCode.STATIC_FILES_UNAVAILABLE, reason=str(error)
                    )

                if self._changed.is_set():
                    break
            else:
                if plan is None or plan.current not in failed:  # Otherwise the previous files are served.
                    await self._prune()
                await wait_for_first(work=self._changed.wait(), timeout=next(delays) if failed else None)

    async def _prune(self) -> None:
        async with self._cache.locks[self._service]:
            plan = self._plan
            listed = (*plan.serving, *plan.retained) if plan else ()
            keys = self._rollback_keys | {version.key for version in listed}
            if self._prepared in keys:
                self._prepared = ""
            self._stored &= {*keys, self._prepared}
            self._errors = {key: error for key, error in self._errors.items() if key in keys}
            try:
                await run_disk_io(self.store.root, partial(self.store.prune, {*keys, self._prepared}))
            except LoadBalancerError as error:
                log.warning(
                    "cannot clean up static files of old versions",
                    code=LogCode.FOLDER_CLEANUP_FAILED,
                    reason=str(error),
                )

    async def _store_version(self, version: StaticVersion) -> bool:
        """Store a version's files unless they are stored already, and return whether they were missing."""
        store = self.store
        find_copy = FolderStore(Path(version.folder).parent).find_content if version.folder else None

        async with self._cache.locks[self._service]:
            if await run_disk_io(store.root, partial(store.has, version.key)):
                self._stored.add(version.key)
                return False

            await run_disk_io(store.root, store.create)
            try:
                latest = await run_disk_io(store.root, self._read_latest)
                stored = await run_disk_io(store.root, partial(_find_stored_files, version, latest))
                files = await self._read_files(version, partial(store.add, find_copy=find_copy), stored)
                marks = await run_disk_io(store.root, partial(self._check_files, files, latest))
                await run_disk_io(store.root, partial(store.write_manifest, version.key, files | marks))
            except LoadBalancerError:
                with suppress(LoadBalancerError):  # The partial copy may be what fills the disk.
                    await run_disk_io(store.root, store.remove_unused_files)
                raise
            self._latest = version.key
            self._stored.add(version.key)

        log.info("static files stored", code=LogCode.STATIC_FILES_STORED, files=len(files))
        return True

    def _read_latest(self) -> StaticManifest:
        # A version from before the start does not count, because another release may have checked less.
        return self.store.read_manifest(self._latest, {}) if self.store.has(self._latest) else {}

    def _check_files(self, files: StaticManifest, latest: StaticManifest) -> StaticManifest:
        """Warn about files that are not served as their author expects, and return the manifest's marks."""
        stale = list(find_stale_copies(self.store, files, latest))
        if stale:
            log.warning(
                "precompressed files are not used",
                code=LogCode.STATIC_COPIES_STALE,
                files=len(stale),
                first=repr(os.fsdecode(min(stale))),
                reason="they differ from their originals; compress them again in the build",
            )

        if shadowed := [path for path in files if _is_shadowed(path, self._cache.lb_prefix_only)]:
            log.warning(
                "the admin API has the paths of static files",
                code=LogCode.STATIC_FILES_SHADOWED,
                files=len(shadowed),
                first=repr(os.fsdecode(min(shadowed))),
                reason="--admin-paths lb leaves /add, /rm and /rep to the site; /lb is always reserved",
            )

        marks = {STALE_MARK + path: files[path] for path in stale}
        own_charsets = find_own_charsets(self.store, files, latest)
        return marks | {OWN_CHARSET_MARK + path: files[path] for path in own_charsets}

    async def _read_files(
        self, version: StaticVersion, store_file: StoreFile, stored: Mapping[bytes, bytes]
    ) -> StaticManifest:
        root = self.store.root
        manifest: StaticManifest = {}
        for prefix, directory in sorted(version.mounts):  # A longer prefix overrides a shorter one.
            if version.image:
                tree = await self._read_image(version, directory, store_file)
            else:
                read = partial(self._read_folder, version, directory, store_file, stored)
                tree = await run_disk_io(root, read)
            await run_disk_io(root, partial(_add_tree, manifest, prefix, tree, version, directory))
        return manifest

    def _read_folder(
        self, version: StaticVersion, directory: str, store_file: StoreFile, stored: Mapping[bytes, bytes]
    ) -> StaticTree | None:
        path = os.path.realpath(os.path.join(version.folder, directory))
        if version.folder and not Path(path).is_relative_to(os.path.realpath(version.folder)):
            raise BackendError(
                f"--static: '{directory}' leads outside the version's folder, as a link or a path of persist "
                "may do; give a directory inside it that persist does not keep",
                code=ErrorCode.STATIC_DIRECTORY_NOT_FOUND,
            )
        if not os.path.isdir(path):
            return None

        try:
            return read_directory(path, store_file, self._cache.withheld, stored)
        except OSError as error:
            if not isinstance(error.filename, bytes):  # The store failed, not the source.
                raise
            raise BackendError(
                f"--static: cannot read {os.fsdecode(error.filename)!r}: {error.strerror}",
                code=ErrorCode.STORAGE_ERROR,
            ) from None

    async def _read_image(
        self, version: StaticVersion, directory: str, store_file: StoreFile
    ) -> StaticTree | None:
        store = self.store

        def read(source: str) -> StaticTree | None:
            archive.seek(0)
            try:
                return read_archive(archive, source, store_file)
            except tarfile.TarError as error:
                raise BackendError(
                    f"--static: cannot copy '{directory}' from the image: {error}",
                    code=ErrorCode.DOCKER_ERROR,
                ) from None

        archive = await run_disk_io(store.root, lambda: tempfile.TemporaryFile(dir=store.root))  # noqa: SIM115
        try:
            source = await self._copy_from_image(version, directory, archive)
            return None if source is None else await run_disk_io(store.root, partial(read, source))
        finally:
            await run_disk_io(store.root, archive.close)


def _find_stored_files(version: StaticVersion, latest: StaticManifest) -> dict[bytes, bytes]:
    """Return the manifest values of the uploaded files in a version's folder that need not be read, because
    they are unchanged and the version `latest` has the same contents. The keys are absolute paths.
    """
    if not version.folder or not latest:
        return {}

    folder = Path(version.folder)
    values = set(latest.values())
    stored = {}
    for path, entry in FolderStore(folder.parent).list_unchanged(folder.name).items():
        value = format_value(entry.digest.removeprefix("sha256:"), entry.size)
        if value in values:
            stored[os.fsencode(path)] = value
    return stored


def _is_shadowed(path: bytes, lb_prefix_only: bool) -> bool:
    """Return whether the usual link to a file leads to the admin API, as `/add` does for `/add.html`."""
    link = path.removesuffix(b"/index.html").removesuffix(b".html")
    return is_admin_target(link, lb_prefix_only=lb_prefix_only)


def _add_tree(
    manifest: StaticManifest, prefix: str, tree: StaticTree | None, version: StaticVersion, directory: str
) -> None:
    """Add the files of a directory to `manifest` under the URL `prefix`, or raise `BackendError`."""
    if version.image:
        place, advice = (
            f"the image '{version.image}'",
            "check the path, and that the image's build creates it",
        )
    else:
        place = "the version's folder" if version.folder else "the working directory"
        advice = "check the path, and that it is built by --build-command or not excluded from the upload"

    if tree is None:
        raise BackendError(
            f"--static: {place} has no directory '{directory}'; {advice}",
            code=ErrorCode.STATIC_DIRECTORY_NOT_FOUND,
        )

    try:
        files = {prefix.encode() + path: value for path, value in tree.list_files()}
    except TooManyLinksError:
        raise BackendError(
            f"--static: the symlinks in '{directory}' expand to too many paths; replace them with copies",
            code=ErrorCode.TOO_MANY_FILES,
        ) from None

    if tree.skipped_links:
        log.warning(
            "symlinks are not served",
            code=LogCode.STATIC_LINKS_SKIPPED,
            links=len(tree.skipped_links),
            first=repr(os.fsdecode(min(tree.skipped_links))),
            reason=f"they do not lead to a file that is served from '{directory}'",
        )

    if not files:
        raise BackendError(
            f"--static: the directory '{directory}' in {place} has no file to serve; {advice}",
            code=ErrorCode.STATIC_DIRECTORY_EMPTY,
        )

    manifest.update(files)


def get_image_record(version: StaticVersion) -> ImageRecord | None:
    """Return the image from which a version's static files are copied, or None if there is none."""
    if version.image_id is None:
        return None
    origin = ImageOrigin(version.image_origin) if version.image_origin else None
    return ImageRecord(version.image_id, origin=origin)
