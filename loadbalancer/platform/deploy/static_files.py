"""Decides which versions' static files a service serves, stores them, and publishes the resulting plan."""

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import IO

import structlog

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.static.manager import StaticCache, StaticFileManager, get_image_record
from loadbalancer.artifacts.static.store import StaticManifest
from loadbalancer.config.access_controls import select_dropped_access
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion, get_spec
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.fleet.model.backend import ArtifactSupport
from loadbalancer.fleet.rules.page_check import PageRequest
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.version_settings import VersionSettings
from loadbalancer.routing.static_plan import StaticPlan, StaticVersion
from loadbalancer.snapshot_publisher import SnapshotPublisher

MISSING_STATIC_FILES_ERRORS = (ErrorCode.STATIC_DIRECTORY_NOT_FOUND, ErrorCode.STATIC_DIRECTORY_EMPTY)
"""The error codes that mean that a version lacks its static files."""

HasStaticPage = Callable[[StaticPlan, StaticManifest, str], bool]
"""The proxy's rules for finding a page, which the pool must not import. See `proxy.static.pages`."""

log = structlog.get_logger(__name__)


def order_versions(
    desired: DesiredService, live: int | None = None
) -> tuple[int | None, int | None, list[int]]:
    """Return the version numbers (current, other, retained) in the order in which files are looked up.

    `current` is the version whose files are served, and `other` is the second version of a running rollout,
    or None. `retained` lists the remaining versions that can be rolled back to, newest first.

    A new version's files take over when its deployment is done. Until then, it may still fail, and its pages
    would call an API that only the canaries have. Files that the old version lacks are served from the start,
    because the canaries' pages refer to them. A rollback switches the files as soon as it starts.

    Args:
        live: The version whose request settings are in effect.
    """
    if desired.is_removed and desired.running is None:
        return None, None, []

    current = desired.current
    other = None
    if (running := desired.running) is not None:
        is_new_served = running.is_rolling_forward and (running.is_manual_rollback or not running.old)
        current, other = (running.new, running.old) if is_new_served else (running.old, running.new)

    # Files are served only under their own version's settings, so they move with a switch.
    if live is not None and any(desired.diff_settings(live, number) for number in (current, other) if number):
        current, other = live, None

    return current, other, [number for number in reversed(desired.served) if number not in (current, other)]


def _needs_replicas(desired: DesiredService, number: int | None) -> bool:
    """Return whether a version serves more than its static files. An image's own command counts unless the
    service is configured with `replicas = 0`.
    """
    spec = get_spec(desired.find_version(number))
    return spec.has_web and bool(spec.command or desired.applied_replicas)


class StaticFilePublisher:
    """Stores the static files of a pool's versions, and tells the proxy which ones to serve.

    Args:
        cache: Where the files are stored, or None if this pool stores nothing on disk.
        name: The service name, or an empty string for the unnamed service.
        has_page: None if no proxy serves the files.
    """

    def __init__(
        self,
        backend: ArtifactSupport,
        publisher: SnapshotPublisher,
        cache: StaticCache | None,
        name: str,
        has_page: HasStaticPage | None = None,
    ) -> None:
        self._has_page = has_page
        self._backend = backend
        self._publisher = publisher
        self._name = name
        self._manager = (
            None
            if cache is None
            else StaticFileManager(cache, name or DEFAULT_SERVICE, self._copy_from_image)
        )

    def find_problem(self) -> str | None:
        """See `StaticFileManager.find_problem`."""
        return self._manager.find_problem() if self._manager else None

    async def prepare(self, version: ServiceVersion) -> None:
        """Store the static files of a new version, if it has any. The version must be resolved and built.

        Raises:
            BackendError: A directory is missing or empty, or its files cannot be stored.
        """
        if (files := self._describe(version)) is None:
            return
        if self._manager is None:
            raise BackendError(
                "--static: this load balancer stores nothing on disk", code=ErrorCode.UNSUPPORTED_BY_BACKEND
            )
        await self._manager.prepare(files)

    async def predict_statuses(
        self, version: ServiceVersion, requests: Sequence[PageRequest], *, has_replicas: bool
    ) -> dict[str, int]:
        """Return the status that each request would get from a version's static files, by path. A request
        that would go to a replica is left out.
        """
        files = self._describe(version)
        if files is None or self._manager is None or self._has_page is None or not requests:
            return {}

        try:
            manifest = await self._manager.read_manifest(files)
        except LoadBalancerError as error:
            # The proxy could not serve these files either.
            log.warning("cannot copy static files", code=LogCode.STATIC_FILES_UNAVAILABLE, reason=str(error))
            manifest = {}

        plan = StaticPlan(
            str(self._manager.store.root),
            current=files,
            spa=version.spec.spa,
            asset_paths=version.spec.asset_paths,
            needs_replicas=has_replicas,
        )
        statuses = {}
        for request in requests:
            if self._has_page(plan, manifest, request.target):
                statuses[request.path] = 200
            elif not has_replicas:
                statuses[request.path] = 404
        return statuses

    async def deploy_edits(self, desired: DesiredService, deploy: Callable[[], Awaitable[object]]) -> None:
        """At startup, make a new version if the current one's files came from the working directory and have
        been edited since. Its replicas run whatever is there now, and the files have to match them.

        Copying the edited files into the current version instead would overwrite those that a rollback needs.

        Args:
            deploy: Starts the deployment of a version that differs only in its static files.
        """
        files = self._describe(desired.current_version)
        if self._manager is None or files is None or files.image or files.folder:
            return

        try:
            if not await self._manager.has_changed(files):
                return

            if desired.current == desired.last_version:
                log.info("deploying edited static files", code=LogCode.STATIC_DIRECTORY_CHANGED)
                await deploy()
            else:  # The directory probably holds what was rolled back.
                command = Command("deploy", service=self._name)
                log.warning(
                    "the static directory differs from the version that is served",
                    code=LogCode.STATIC_DIRECTORY_CHANGED,
                    version=desired.current,
                    reason=f"a later version was rejected; to serve the directory, deploy it ({command})",
                )
        except LoadBalancerError as error:
            log.warning("cannot copy static files", code=LogCode.STATIC_FILES_UNAVAILABLE, reason=str(error))

    def share_files(self, version: ServiceVersion, base: ServiceVersion) -> ServiceVersion:
        """Return `version` with the stored static files of `base`, whose replicas it keeps."""
        files = self._describe(base)
        return version if files is None else version.model_copy(update={"static_key": files.key})

    def apply_state(self, desired: DesiredService, live: int | None = None) -> None:
        """Publish the plan for a desired state. See `order_versions` for `live`."""
        if self._manager is None:
            return

        plan = None
        if any(version.spec.static for version in desired.versions):
            current, other, retained = order_versions(desired, live)
            spec = get_spec(desired.find_version(current))
            other_spec = get_spec(desired.find_version(other))
            protected = [self._describe_retained(desired, number, current) for number in retained]
            plan = StaticPlan(
                str(self._manager.store.root),
                current=self._describe(desired.find_version(current)),
                other=self._describe(desired.find_version(other)),
                retained=tuple(filter(None, protected)),
                spa=spec.spa,
                asset_paths=tuple(sorted({*spec.asset_paths, *other_spec.asset_paths})),
                needs_replicas=all(
                    _needs_replicas(desired, number) for number in (current, other or current)
                ),
            )

        # A rollback needs the files of each earlier version, including those that may not be served now.
        restorable = (self._describe(desired.find_version(number)) for number in desired.served)
        self._manager.retain(plan, frozenset(files.key for files in restorable if files))
        self._publisher.publish_static(plan)

    async def close(self) -> None:
        """Stop storing files."""
        if self._manager is not None:
            await self._manager.close()

    async def stop_serving(self) -> None:
        """Stop storing and serving files. They stay on disk, because a version may have no other copy."""
        await self.close()
        self._publisher.publish_static(None)

    async def delete(self) -> None:
        """Delete the files of all versions."""
        if self._manager is not None:
            await self._manager.close(remove=True)

    def _describe(self, version: ServiceVersion | None) -> StaticVersion | None:
        if version is None or not version.spec.static:
            return None
        spec = version.spec
        # An image never changes. A folder does, when a later version runs a command in it.
        created_at = version.created_at.timestamp() if version.created_at else None
        image = version.image_content_digest or version.image_id
        build = image or (spec.image, spec.files, version.number, created_at)
        key = version.static_key or hashlib.sha256(repr((build, spec.static)).encode()).hexdigest()[:32]
        folder = str(self._backend.folders().root / spec.files) if spec.files else ""
        return StaticVersion(
            key, spec.static, spec.image, version.image_id, folder, image_origin=version.image_origin
        )

    def _describe_retained(
        self, desired: DesiredService, number: int, current: int | None
    ) -> StaticVersion | None:
        """Describe the files of a version that is not serving, as far as its access controls permit."""
        files = self._describe(desired.get_version(number))
        stored = desired.settings.get(number) or VersionSettings()
        held = select_dropped_access(desired.get_settings(current).access, stored.effective.access)
        if files is None or not held:
            return files
        # Asking for the old password would tell that the file exists, so such a version gives no file at all.
        return replace(files, private=tuple(held["private"])) if held.keys() == {"private"} else None

    async def _copy_from_image(self, files: StaticVersion, path: str, archive: IO[bytes]) -> str | None:
        version = ServiceVersion(spec=ServiceSpec(image=files.image)).with_image(get_image_record(files))
        return await self._backend.copy_from_image(version, path, archive)
