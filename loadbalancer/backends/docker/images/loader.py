"""Loads an uploaded image into the Docker Engine. The image is tagged only after its layers are verified. See
`artifacts`.
"""

import asyncio
import json
from collections import deque
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import ExitStack, suppress
from functools import partial

import structlog
from aiodocker import Docker

from loadbalancer.api.defaults import UNNAMED_IMAGE_REPOSITORY
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.disk import DiskFullError, run_disk_io
from loadbalancer.artifacts.folders.manager import MAX_PENDING_FOLDERS
from loadbalancer.artifacts.image import (
    ImageReuse,
    ImageUpload,
    ImageUploadResult,
    build_load_archive,
    count_shared_layers,
    get_image_ids,
    read_image_config,
)
from loadbalancer.artifacts.uploads import Blob, UploadStore
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import connect, engine_call, ignore_not_found
from loadbalancer.backends.docker.images.resolver import (
    format_image_name,
    inspect_image,
    list_image_names,
    tag_image,
    untag_image,
)
from loadbalancer.errors import BackendError, EngineUnavailableError

LOAD_TIMEOUT_SECONDS, MIN_LOAD_BYTES_PER_SECOND = 300, 2_000_000
"""Loading an image times out after `LOAD_TIMEOUT_SECONDS`, plus one second for every
`MIN_LOAD_BYTES_PER_SECOND` bytes.
"""

LIST_ALL_TIMEOUT_SECONDS = 120.0
"""The containerd image store computes the size of each listed image, which is slow on a busy server."""

log = structlog.get_logger(__name__)


class ImageLoader:
    """Loads a fleet's uploaded images into the Docker Engine, one at a time. Implements
    `artifacts.image.ImageImporter`.
    """

    def __init__(self, docker: Docker, fleet: str) -> None:
        self._docker = docker
        self._fleet = fleet
        self._load_lock = asyncio.Lock()
        self._recent_names: deque[str] = deque(maxlen=MAX_PENDING_FOLDERS)
        """The names of recently imported images, which cleanup skips because they may not be deployed yet."""

    async def platform(self) -> str:
        return await _read_platform(self._docker)

    async def import_upload(
        self, image: ImageUpload, uploads: UploadStore, images_in_use: Collection[str]
    ) -> ImageUploadResult:
        """Load an uploaded image, or return the digests of the layers that must still be uploaded.

        Layers that the engine already has are not requested at first. If loading fails without them, they are
        requested too.
        """
        async with self._load_lock:
            with await run_disk_io(uploads.folder, partial(uploads.open, image.config)) as file:
                diff_ids = read_image_config(image, file, await self.platform()).diff_ids
            shared = count_shared_layers(
                diff_ids, [await self._get_layers(listed_id) for listed_id in await self._list_image_ids()]
            )
            absent = [layer for layer in dict.fromkeys(image.layers) if not uploads.is_complete(layer)]
            if needed := [layer for layer in absent if layer in image.layers[shared:]]:
                return ImageUploadResult([layer.digest for layer in needed])

            blobs = [image.config, *(layer for layer in dict.fromkeys(image.layers) if layer not in absent)]
            try:
                image_id = await self._load(image, diff_ids, blobs, uploads)
            except EngineUnavailableError:
                raise
            except BackendError as error:
                if absent and not isinstance(error, DiskFullError):
                    log.info(
                        "full image upload required", code=LogCode.FULL_IMAGE_REQUIRED, reason=str(error)
                    )
                    return ImageUploadResult([layer.digest for layer in absent])
                await run_disk_io(uploads.folder, partial(uploads.remove, blobs))
                raise

            await run_disk_io(uploads.folder, partial(uploads.remove, blobs))
            name = image.name or format_image_name(UNNAMED_IMAGE_REPOSITORY, self._fleet, image_id)
            await self._tag_image(image_id, name, images_in_use)

        log.info(
            "image loaded",
            code=LogCode.IMAGE_LOADED,
            image=name,
            id=image_id,
            layers=f"{len(blobs) - 1}/{len(diff_ids)}",
        )
        return ImageUploadResult([], name, image_id)

    async def reuse(self, image: ImageReuse, images_in_use: Collection[str]) -> ImageUploadResult:
        """Tag an image as uploaded if the engine has it. An ID is a hash, so it proves equal content."""
        async with self._load_lock:
            details = await inspect_image(self._docker, image.id) or {}
            # For another platform, the upload decides whether the image can run, and explains why not.
            if f"{details.get('Os')}/{details.get('Architecture')}" != await self.platform():
                return ImageUploadResult([])
            name = image.name or format_image_name(UNNAMED_IMAGE_REPOSITORY, self._fleet, image.id)
            await self._tag_image(image.id, name, images_in_use)
        return ImageUploadResult([], name, image.id)

    async def _list_image_ids(self, *, intermediate: bool = False) -> list[str]:
        async with engine_call("list the images", LIST_ALL_TIMEOUT_SECONDS):
            return [image["Id"] for image in await engine_api.list_images(self._docker, all=intermediate)]

    async def _get_layers(self, image_id: str) -> list[str]:
        async with engine_call("inspect an image"):
            with ignore_not_found():
                details = await engine_api.inspect_image(self._docker, image_id)
                return list(details["RootFS"].get("Layers") or ())
        return []

    async def _load(
        self, image: ImageUpload, diff_ids: list[str], blobs: Sequence[Blob], uploads: UploadStore
    ) -> str:
        """Load an image from uploaded blobs, and check that it has the layers in `diff_ids`. Return the image
        ID.
        """
        with ExitStack() as stack:
            files = await run_disk_io(
                uploads.folder, lambda: {blob: stack.enter_context(uploads.open(blob)) for blob in blobs}
            )
            archive = build_load_archive(image, files)

            async def read_archive() -> AsyncIterator[bytes]:
                while block := await asyncio.to_thread(next, archive, b""):
                    yield block

            output = await self.load_archive(read_archive(), sum(blob.size for blob in blobs))
        # The containerd store may have an omitted layer in a different compression. Engine 26 then runs the
        # image but does not list it, so it could never be removed and its layers could not be reused.
        for image_id in set(get_image_ids(image)) & set(await self._list_image_ids(intermediate=True)):
            if image_id in output and await self._get_layers(image_id) == diff_ids:
                return image_id
        raise BackendError(
            f"the Docker Engine does not list the uploaded image after loading it; its output: {output}",
            code=ErrorCode.IMAGE_LOAD_FAILED,
        )

    async def load_archive(self, archive: AsyncIterator[bytes], size: int) -> str:
        """Send an archive of about `size` bytes to the engine, and return the engine's output. May raise
        `BackendError`.
        """
        try:
            return await self._send_archive(archive, size)
        except BackendError as error:
            if "no space left" in str(error):
                raise DiskFullError(
                    "the disk of the server's Docker Engine is full; free up space (see docker system df) "
                    "and deploy again"
                ) from None
            raise

    async def _send_archive(self, archive: AsyncIterator[bytes], size: int) -> str:
        timeout = LOAD_TIMEOUT_SECONDS + size // MIN_LOAD_BYTES_PER_SECOND
        async with engine_call("load the image", timeout=timeout):
            lines = await engine_api.load_images(self._docker, archive)

        output = " ".join(map(_extract_message, lines))
        # The containerd store keeps an image that it cannot unpack, and reports that as ordinary output.
        if any('"errorDetail"' in line for line in lines) or "Error unpacking" in output:
            raise BackendError(f"cannot load the image: {output}", code=ErrorCode.IMAGE_LOAD_FAILED)
        return output

    async def _tag_image(self, image_id: str, name: str, names_in_use: Collection[str]) -> None:
        """Tag an image as `name`. Also remove the automatically generated tags of older uploads, except
        recent ones and those in `names_in_use`.
        """
        self._recent_names.append(name)
        await tag_image(self._docker, image_id, name)
        try:
            async with engine_call("remove the images of old versions"):
                for unused in await list_image_names(self._docker, UNNAMED_IMAGE_REPOSITORY, self._fleet) - {
                    *names_in_use,
                    *self._recent_names,
                }:
                    await untag_image(self._docker, unused)
        except BackendError as error:
            log.warning(
                "cannot clean up images of old versions",
                code=LogCode.IMAGE_CLEANUP_FAILED,
                reason=str(error),
            )


def _extract_message(line: str) -> str:
    """Return the message in one JSON line of the engine's response."""
    with suppress(ValueError):
        message = json.loads(line)
        return str(message.get("errorDetail", {}).get("message") or message.get("stream", "")).strip()
    return line


async def find_engine_platform() -> str:
    """Return the platform for which images must be built, such as `linux/amd64`."""
    async with connect() as docker:
        return await _read_platform(docker)


async def _read_platform(docker: Docker) -> str:
    async with engine_call("use Docker"):
        version = await docker.version()
    return f"{version['Os']}/{version['Arch']}"
