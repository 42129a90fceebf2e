"""Keeps a service's uploaded images on every node whose engine can be reached (see `peer_engines`).

An upload is loaded on all of those nodes before the client gets its response. A node that was away, or that
joins later, gets the retained images from any node that has them.

Every uploaded image has a tag in `UNNAMED_IMAGE_REPOSITORY` on each node, even if the user has named it.
That tag tells a new leader which nodes can run the image.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import suppress
from functools import partial
from weakref import WeakSet

import structlog
from aiodocker import Docker

from loadbalancer.api.defaults import UNNAMED_IMAGE_REPOSITORY
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.disk import READ_BLOCK_BYTES, run_disk_io
from loadbalancer.artifacts.image import ImageReuse, ImageUpload, ImageUploadResult
from loadbalancer.artifacts.uploads import SharedUploads, UploadStore
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import engine_call
from loadbalancer.backends.docker.images.loader import ImageLoader
from loadbalancer.backends.docker.images.resolver import (
    RETAINED_REPOSITORY,
    ImageRetainer,
    format_image_name,
    get_image_id,
    list_image_names,
    retain_images,
    tag_image,
)
from loadbalancer.backends.swarm.peer_engines import NodeEngines, explain_unreachable
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.backends.swarm.task_watcher import get_container_id
from loadbalancer.config.image_record import ImageOrigin
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.util.backoff import backoff_delay
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.util.waiting import WakeupEvent, wait_for_first

LIST_TIMEOUT_SECONDS = 5.0
"""Timeout for listing a node's images. It is short because the start of a replica may wait for it."""

CLEANUP_TIMEOUT_SECONDS = 10.0
"""How long a service that is closing waits for the removal of its images from the other nodes."""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 5.0, 3600.0
"""The first and the maximum delay before a node that could not get its images is tried again."""

log = structlog.get_logger(__name__)


class ImageDistributor:
    """Loads, copies and removes one service's uploaded images on all nodes. Implements `ImageImporter`."""

    def __init__(self, fleet: str, engines: NodeEngines, poller: SwarmPoller) -> None:
        self._fleet = fleet
        self._engines = engines
        self._poller = poller

        self._loaders: dict[Docker, ImageLoader] = {}
        self._upload_lock = asyncio.Lock()

        self._images: dict[str, dict[str, list[str]]] = {}
        """The names of each uploaded image, by node ID and image ID. A node keeps its entry while its load
        balancer is away, because its engine can still run replicas.
        """
        self._listed: WeakSet[Docker] = WeakSet()
        """The engines that have been asked for their images since they connected."""
        self._used_images: set[tuple[str, str]] = set()
        """The node ID and the image of the tasks that have been seen with a container."""
        self._problems: dict[str, str] = {}
        """Why a node could not get its images, by node ID."""

        self._retained: frozenset[str] | None = None
        self._synced: frozenset[str] | None = None
        """The value of `_retained` that all nodes were last known to match."""
        self._own_retainer = ImageRetainer(engines.own_docker, fleet)
        self._changed = WakeupEvent()
        self._task: SupervisedTask | None = None

    # Uploads

    async def platform(self) -> str:
        return await self._get_loader(self._engines.own_docker).platform()

    async def import_upload(
        self, image: ImageUpload, uploads: UploadStore, images_in_use: Collection[str]
    ) -> ImageUploadResult:
        """Load an uploaded image on every node, or return the layers that this node lacks. The result has a
        warning for each node that does not get the image.
        """
        unnamed = image.model_copy(update={"name": None})
        in_use = {*images_in_use, *map(self._format_name, self._retained or ())}
        shared = SharedUploads(uploads)

        async def load_on(node_id: str, docker: Docker, image_id: str) -> None:
            try:
                await self._get_loader(docker).import_upload(unnamed, shared, in_use)
                # The node may lack base layers that the client did not have to send.
                await self._copy(self._engines.own_docker, node_id, docker, [image_id])
                if image.name:
                    await tag_image(docker, image_id, image.name)
            except LoadBalancerError as error:
                self._record_problem(node_id, error)
            await self._try_listing(node_id, docker)

        async with self._upload_lock:
            try:
                loader = self._get_loader(self._engines.own_docker)
                result = await loader.import_upload(unnamed, shared, in_use)
                if (image_id := result.image_id) is None:
                    return result
                peers = self._engines.by_node
                del peers[self._engines.own_node_id]
                await asyncio.gather(*(load_on(*peer, image_id) for peer in peers.items()))
            finally:
                await run_disk_io(uploads.folder, partial(uploads.remove, shared.obsolete))
        if image.name:
            await tag_image(self._engines.own_docker, image_id, image.name)
        await self._list_images(self._engines.own_node_id, self._engines.own_docker)
        nodes = (await self._poller.fetch_snapshot(self._engines.own_docker)).nodes
        warnings = [
            reason
            for node_id, reason in self._explain_missing(image_id).items()
            if nodes[node_id].availability != "drain"
        ]
        return ImageUploadResult([], image.name or result.image, image_id, warnings)

    async def reuse(self, image: ImageReuse, images_in_use: Collection[str]) -> ImageUploadResult:
        """Always ask for the upload, because the other nodes load the image from it."""
        return ImageUploadResult([])

    # Placement

    async def prepare(self, reference: str | None, *, refresh: bool = False) -> None:
        """Learn which nodes have an image. If it is an uploaded one that this node lacks, copy it here,
        because its configuration and its files are read here. Failures are only logged.

        Args:
            reference: An image ID or name.
            refresh: Whether to ask even the nodes that have been asked before.
        """
        engines = self._engines.by_node
        asked = {node: docker for node, docker in engines.items() if refresh or docker not in self._listed}
        await asyncio.gather(*(self._try_listing(node, docker) for node, docker in asked.items()))

        image_ids = {
            image_id
            for images in self._images.values()
            for image_id, names in images.items()
            if reference in (image_id, *names)
        }
        try:
            await self._fetch(self._engines.own_node_id, self._engines.own_docker, image_ids)
        except BackendError as error:
            self._record_problem(self._engines.own_node_id, error)

    def is_uploaded(self, version: ServiceVersion) -> bool:
        if version.image_origin is not None:
            return version.image_origin is ImageOrigin.UPLOADED

        # The origin is unknown, but only uploads get a generated name, or are kept for other nodes.
        return version.image_id is not None and (
            version.spec.image.startswith(f"{UNNAMED_IMAGE_REPOSITORY}:")
            or any(version.image_id in images for images in self._images.values())
        )

    def find_obstacles(self, version: ServiceVersion) -> dict[str, str]:
        """Return why a node cannot run a version, by node ID, for the nodes that lack its uploaded image."""
        return self._explain_missing(version.image_id or "") if self.is_uploaded(version) else {}

    def record_tasks(self) -> None:
        """Remember which images the tasks of the latest poll use. After a failover, nothing else tells which
        images the previous leader's node has, until its load balancer is back.
        """
        self._used_images |= {
            (task.get("NodeID", ""), task["Spec"].get("ContainerSpec", {}).get("Image", ""))
            for task in self._poller.latest.tasks.values()
            if get_container_id(task)
        }

    def check_again(self) -> None:
        """Check the nodes in the background, because somebody may have pruned an image from one."""
        self._changed.interrupt()

    def _explain_missing(self, image_id: str) -> dict[str, str]:
        engines = self._engines.by_node
        reasons = {}
        for node in self._poller.latest.nodes.values():
            images = self._images.get(node.id)
            if (node.id, image_id) in self._used_images if images is None else image_id in images:
                continue
            if node.id not in engines:
                cause = explain_unreachable(node)
            elif not any(image_id in self._images.get(other, ()) for other in engines):
                cause = "no connected node has it to copy; upload it again"
            else:
                cause = self._problems.get(node.id, "it is still being copied")
            reasons[node.id] = f"the node {node.name} does not have the uploaded image: {cause}"
        return reasons

    # Retention

    async def protect(self, image_ids: Collection[str]) -> None:
        """Keep the images of the version that is being prepared on this node. See `ImageRetainer`."""
        await self._own_retainer.protect(image_ids)

    async def retain(self, image_ids: Collection[str]) -> None:
        """Keep these images on every node, and remove those that were retained before. This waits only for
        this node, and may raise `BackendError`.
        """
        self._retained = frozenset(image_ids)
        self._changed.interrupt()
        if self._task is None:
            self._task = SupervisedTask(self._run, "image distribution")
            self._task.start()
        await self._update_tags(self._engines.own_docker)

    async def close(self) -> None:
        """Stop copying. A service that has just been removed still takes its images off the other nodes."""
        if self._task is not None:
            await self._task.stop()
        if self._retained == self._synced:
            return

        async def prune(docker: Docker) -> None:
            with suppress(BackendError, TimeoutError):
                async with asyncio.timeout(CLEANUP_TIMEOUT_SECONDS):
                    await self._update_tags(docker)

        await asyncio.gather(*map(prune, self._engines.peers.by_node.values()))

    async def _run(self) -> None:
        failures = 0
        while True:
            changes = self._changed.future, self._engines.peers.changed.future
            retained = self._retained or frozenset()
            engines = self._engines.by_node
            await asyncio.gather(*(self._try_listing(*engine) for engine in engines.items()))
            results = await asyncio.gather(*(self._sync(*engine, retained) for engine in engines.items()))
            self._synced = retained if all(results) else None
            delay = backoff_delay(INITIAL_BACKOFF_SECONDS, failures, MAX_BACKOFF_SECONDS)
            failures = 0 if all(results) else failures + 1
            await wait_for_first(*changes, timeout=delay if failures else None)

    async def _sync(self, node_id: str, docker: Docker, retained: frozenset[str]) -> bool:
        """Give a node exactly the retained images, and return whether that succeeded."""
        try:
            await self._update_tags(docker)  # First, because old images may fill the node's disk.
            await self._list_images(node_id, docker)
            if await self._fetch(node_id, docker, retained):
                await self._update_tags(docker)
            async with engine_call("list the images"):
                kept = await list_image_names(docker, RETAINED_REPOSITORY, self._fleet)
        except BackendError as error:
            self._record_problem(node_id, error)
            return False
        self._problems.pop(node_id, None)
        expected = retained | self._own_retainer.pending
        # An image stays for as long as a container uses it, and Swarm removes containers late.
        return kept <= {format_image_name(RETAINED_REPOSITORY, self._fleet, id) for id in expected}

    async def _update_tags(self, docker: Docker) -> None:
        if docker is self._engines.own_docker:
            await self._own_retainer.retain(self._retained or (), refresh=True)
        else:
            await retain_images(docker, self._fleet, self._retained or ())

    # Copying

    async def _fetch(self, node_id: str, docker: Docker, image_ids: Collection[str]) -> bool:
        """Give a node those of `image_ids` that are uploads on a connected node, and tag them as this
        service's. Return whether anything was missing.
        """
        present = self._images.get(node_id, {})
        missing = {id for id in image_ids if self._format_name(id) not in present.get(id, ())}
        has_changed = False
        for source_id, source in reversed(self._engines.by_node.items()):  # This node comes first.
            if available := missing & self._images.get(source_id, {}).keys():
                await self._copy(source, node_id, docker, sorted(available))
                missing -= available
                has_changed = True
        if has_changed:
            await self._list_images(node_id, docker)
        return has_changed

    async def _copy(self, source: Docker, node_id: str, target: Docker, image_ids: list[str]) -> None:
        """Copy the images that `target` lacks in one archive, in which they share their common layers."""
        if await _select_absent(target, image_ids):
            async with self._engines.peers.copy_locks[node_id]:
                if absent := await _select_absent(target, image_ids):
                    await self._transfer(source, target, absent)
                    node = self._get_node_name(node_id)
                    log.info("images copied", code=LogCode.IMAGES_COPIED, node=node, images=len(absent))
        for image_id in image_ids:
            await tag_image(target, image_id, self._format_name(image_id))

    async def _transfer(self, source: Docker, target: Docker, image_ids: list[str]) -> None:
        loader = self._get_loader(target)
        platform = await self._get_loader(source).platform()
        if (other := await loader.platform()) != platform:
            raise BackendError(
                f"the image is for {platform}, and the node is {other}", code=ErrorCode.PLATFORM_MISMATCH
            )
        async with engine_call("inspect an image"):
            size = sum([(await engine_api.inspect_image(source, image_id))["Size"] for image_id in image_ids])

        async def read_archive() -> AsyncIterator[bytes]:
            async with engine_api.export_images(source, image_ids) as response:
                async for block in response.content.iter_chunked(READ_BLOCK_BYTES):
                    yield block

        await loader.load_archive(read_archive(), size)
        if await _select_absent(target, image_ids):
            raise BackendError(
                "its Docker Engine gives the image another ID; use the same image store (containerd or "
                "classic) on all nodes",
                code=ErrorCode.IMAGE_LOAD_FAILED,
            )

    async def _list_images(self, node_id: str, docker: Docker) -> None:
        try:
            async with engine_call("list the images", LIST_TIMEOUT_SECONDS):
                listed = await engine_api.list_images(
                    docker, filters={"reference": [f"{UNNAMED_IMAGE_REPOSITORY}:*"]}
                )
        finally:
            self._listed.add(docker)
        self._images[node_id] = {image["Id"]: image["RepoTags"] or [] for image in listed}

    async def _try_listing(self, node_id: str, docker: Docker) -> None:
        with suppress(BackendError):  # `_sync` reports the failure, and tries again.
            await self._list_images(node_id, docker)

    def _get_loader(self, docker: Docker) -> ImageLoader:
        self._loaders = {
            engine: loader for engine, loader in self._loaders.items() if not engine.session.closed
        }
        return self._loaders.setdefault(docker, ImageLoader(docker, self._fleet))

    def _format_name(self, image_id: str) -> str:
        return format_image_name(UNNAMED_IMAGE_REPOSITORY, self._fleet, image_id)

    def _get_node_name(self, node_id: str) -> str:
        node = self._poller.latest.nodes.get(node_id)
        return node.name if node else node_id

    def _record_problem(self, node_id: str, error: LoadBalancerError) -> None:
        if self._problems.get(node_id) != str(error):
            node = self._get_node_name(node_id)
            log.warning(
                "cannot update the images of a node",
                code=LogCode.IMAGE_COPY_FAILED,
                node=node,
                reason=str(error),
            )
        self._problems[node_id] = str(error)


async def _select_absent(docker: Docker, image_ids: Iterable[str]) -> list[str]:
    return [image_id for image_id in image_ids if await get_image_id(docker, image_id) is None]
