"""Resolves image names, pulls images, and tags the images of a service's versions to protect them from
pruning.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from dataclasses import replace

import structlog
from aiodocker import Docker
from aiodocker.exceptions import DockerError

from loadbalancer.api.defaults import UNNAMED_IMAGE_REPOSITORY
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import Problem
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import CONFLICT, NOT_FOUND, engine_call, ignore_not_found
from loadbalancer.backends.docker.engine_types import (
    ContainerConfig,
    ImageDetails,
    ImageSummary,
    PullProgress,
)
from loadbalancer.backends.docker.images.registry_auth import build_auth_headers, describe_login
from loadbalancer.config.container_template import ContainerTemplate
from loadbalancer.config.image_record import ImageOrigin, ImageRecord, compute_content_digest
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError, EngineUnavailableError

_RATE_LIMIT_ERROR = re.compile(r"\btoomanyrequests:|\b429 Too Many Requests\b")
"""A registry's error code or status for its rate limit, which the engine passes on only as text."""

PULL_IDLE_TIMEOUT_SECONDS = 120.0
"""A pull fails after this long without progress."""

PROGRESS_LOG_INTERVAL_SECONDS = 2.0

RETAINED_REPOSITORY = "loadbalancer-kept"
"""The repository name of the tags that protect the images of a service's versions from pruning."""

_UPLOAD_TAG_PATTERN = re.compile(rf"{UNNAMED_IMAGE_REPOSITORY}:.+-[0-9a-f]{{12}}")
"""Matches the tag with which a load balancer records that it has received an image."""

LAYER_DOWNLOADING_STATUS = "Downloading"
LAYER_DONE_STATUSES = ("Pull complete", "Already exists")

log = structlog.get_logger(__name__)


class ImageRetainer:
    """Protects a service's images on one engine: those of its saved versions, and those resolved last.

    The saved state names an image only after the version's commands have run. The containerd image store
    deletes an image as soon as a build takes its last tag, so the protection cannot wait that long. If the
    commands fail, the image stays until the next deployment.
    """

    def __init__(self, docker: Docker, fleet: str) -> None:
        self._docker = docker
        self._fleet = fleet
        self._lock = asyncio.Lock()
        self.pending: frozenset[str] = frozenset()
        """The IDs of the images that were resolved last, until a saved version has them."""
        self._tagged: frozenset[str] | None = None
        """The IDs of the images that have a tag, or None if the engine must be asked."""

    async def protect(self, image_ids: Collection[str]) -> None:
        """Tag the images of the version that is being prepared. They replace the pending ones."""
        async with self._lock:
            self.pending = frozenset(image_ids)
            self._tagged = None
            for image_id in self.pending:
                name = format_image_name(RETAINED_REPOSITORY, self._fleet, image_id)
                await tag_image(self._docker, image_id, name)

    async def retain(self, image_ids: Collection[str], *, refresh: bool = False) -> None:
        """Tag the images of the saved versions, and release all others that are not pending.

        Args:
            refresh: Whether to check the engine's tags even if the images are those of the previous call.
        """
        async with self._lock:
            self.pending = self.pending.difference(image_ids)
            wanted = self.pending.union(image_ids)
            if refresh or wanted != self._tagged:
                await retain_images(self._docker, self._fleet, wanted)
                self._tagged = wanted


async def resolve_image(
    docker: Docker,
    spec: ServiceSpec,
    around_pull: Callable[[str], AbstractAsyncContextManager[object]] = nullcontext,
) -> ImageRecord:
    """Return a service's image, pulling it first as `--pull` specifies.

    Args:
        around_pull: Given the image's name, returns the context in which it is pulled.

    Raises:
        BackendError: The image does not exist locally or cannot be pulled.
    """
    name = spec.image
    pull = "never" if name.startswith(f"{UNNAMED_IMAGE_REPOSITORY}:") else spec.pull  # No registry has these.
    if pull != "always" and (image := await find_image(docker, name)):
        return image
    if pull != "never":
        async with around_pull(name):
            await _pull(docker, name)
        if image := await find_image(docker, name):
            return replace(image, origin=ImageOrigin.PULLED)
    raise BackendError(describe_missing_image(name), code=ErrorCode.IMAGE_NOT_FOUND)


async def resolve_template_images(
    docker: Docker, templates: Sequence[ContainerTemplate]
) -> list[ImageRecord]:
    """Return the image of each template, or raise `BackendError` if one is missing."""
    images = []
    for template in templates:
        image = await find_image(docker, template.image_id)
        if image is None:
            raise BackendError(
                f"the image {template.image_id} no longer exists (it was named '{template.image}'); "
                "to build or pull it again, run `up`",
                code=ErrorCode.IMAGE_NOT_FOUND,
            )
        images.append(image)
    return images


async def find_image(docker: Docker, name: str) -> ImageRecord | None:
    """Return the image with a name or an ID, or None if the engine has no such image."""
    details = await inspect_image(docker, name)
    if details is None:
        return None
    is_uploaded = any(_UPLOAD_TAG_PATTERN.fullmatch(tag) for tag in get_tags(details))
    origin = ImageOrigin.UPLOADED if is_uploaded else ImageOrigin.LOCAL
    config = details.get("Config") or {}
    entrypoint, has_command = tuple(config.get("Entrypoint") or ()), bool(config.get("Cmd"))
    return ImageRecord(details["Id"], compute_content_digest(details), origin, entrypoint, has_command)


async def have_same_content(docker: Docker, first_id: str, second_id: str) -> bool:
    """Return whether two images have the same content. A missing image equals only itself."""
    if first_id == second_id:
        return True

    first = await find_image(docker, first_id)
    return first is not None and first.has_same_content(await find_image(docker, second_id))


async def get_image_id(docker: Docker, name: str) -> str | None:
    """Return the id for an image name or id, or None if the engine has no such image."""
    details = await inspect_image(docker, name)
    return details["Id"] if details else None


async def inspect_image(docker: Docker, name: str) -> ImageDetails | None:
    async with engine_call(f"look up the image '{name}'", explain=lambda message: f"--image: {message}"):
        with ignore_not_found():
            return await engine_api.inspect_image(docker, name)
    return None


async def read_image_config(docker: Docker, image: str) -> ContainerConfig:
    """Return an image's container defaults, such as `Volumes`, or an empty dict if the engine does not have
    the image. May raise `DockerError`.
    """
    with ignore_not_found():
        return (await engine_api.inspect_image(docker, image)).get("Config") or {}
    return {}


async def retain_images(docker: Docker, fleet: str, ids: Collection[str]) -> None:
    """Tag the images in `ids`, so that `docker image prune` and `docker system prune` skip them.

    The running version needs such a tag too, because the user's tag may move to another image and the
    version's containers are removed at shutdown. Images that an earlier call tagged and that are not in `ids`
    lose all tags that the load balancer gave them. Uploaded images that have not been deployed yet are
    unaffected.
    """
    desired = {format_image_name(RETAINED_REPOSITORY, fleet, id): id for id in ids}
    async with engine_call("retain the images of old versions"):
        present = await list_image_names(docker, RETAINED_REPOSITORY, fleet)
        for name in desired.keys() - present:
            with ignore_not_found():  # The image was force-removed.
                repository, _, tag = name.partition(":")
                await docker.images.tag(desired[name], repository, tag=tag)
        for name in present - desired.keys():
            await untag_image(docker, name.replace(RETAINED_REPOSITORY, UNNAMED_IMAGE_REPOSITORY, 1))
            await untag_image(docker, name)


async def remove_uploaded_images(docker: Docker, fleet: str) -> None:
    """Remove the tags that the load balancer generated for a fleet's unnamed uploaded images."""
    async with engine_call("remove the uploaded images"):
        for name in await list_image_names(docker, UNNAMED_IMAGE_REPOSITORY, fleet):
            await untag_image(docker, name)


async def tag_image(docker: Docker, image_id: str, name: str) -> None:
    """Tag an image as `name`, which is `REPOSITORY` or `REPOSITORY:TAG`. May raise `BackendError`."""
    repository, *tag = re.split(r":(?=[^/]*$)", name, maxsplit=1)
    async with engine_call(f"tag the image '{name}'"):
        await docker.images.tag(image_id, repository, tag=tag[0] if tag else "latest")


def parse_repository(image: str) -> str:
    """Return an image name without its tag, its digest, and the implicit prefixes `docker.io/` and
    `library/`.
    """
    name = re.sub(r"^(index\.)?docker\.io/", "", image.partition("@")[0]).removeprefix("library/")
    head, slash, last = name.rpartition("/")
    return f"{head}{slash}{last.partition(':')[0]}"


def format_image_name(repository: str, fleet: str, image_id: str) -> str:
    """Return the name `REPOSITORY:FLEET-SHORTID`, with which the load balancer tags an image."""
    return f"{repository}:{fleet}-{image_id.removeprefix('sha256:')[:12]}"


async def list_image_names(docker: Docker, repository: str, fleet: str) -> set[str]:
    """Return the existing image names of the form `REPOSITORY:FLEET-SHORTID`. The fleet name must match
    exactly, so `shop` does not match `shop-test`.
    """
    listed = await engine_api.list_images(docker, filters={"reference": [f"{repository}:{fleet}-*"]})
    pattern = re.compile(rf"{repository}:{re.escape(fleet)}-[0-9a-f]{{12}}")
    return {name for image in listed for name in get_tags(image) if pattern.fullmatch(name)}


def get_tags(image: ImageSummary) -> list[str]:
    """Return the names in the data of an image, without the registry that Podman adds to short ones."""
    names = image.get("RepoTags") or ()
    return [name.removeprefix("docker.io/library/").removeprefix("localhost/") for name in names]


async def untag_image(docker: Docker, name: str) -> None:
    """Remove a tag. Removing the last tag also deletes the image, unless a container uses it."""
    try:
        await docker.images.delete(name)
    except DockerError as error:
        if error.status not in (NOT_FOUND, CONFLICT):
            raise


def describe_missing_image(name: str) -> str:
    return (
        f"there is no image '{name}'; build it (docker compose build), pull it (docker pull {name}), or "
        "choose another with --image"
    )


def describe_removed_image(version: ServiceVersion) -> str:
    return (
        f"the image {version.image_id} of version {version.number} no longer exists (it was named "
        f"'{version.image}'); load it again, or roll out another version with `deploy`"
    )


class _PullStalledError(BackendError):
    """A pull has made no progress for `PULL_IDLE_TIMEOUT_SECONDS`."""


async def _pull(docker: Docker, name: str) -> None:
    log.info("pulling image", code=LogCode.IMAGE_PULLING, image=name)
    loop = asyncio.get_running_loop()
    started_at = loop.time()

    try:
        await _download_with_login(docker, name)
    except BackendError as error:
        local_id = await get_image_id(docker, name)
        message = _explain_failed_pull(name, error, has_local_image=bool(local_id))
        raise BackendError(message, code=ErrorCode.IMAGE_PULL_FAILED) from error

    log.info(
        "image pulled", code=LogCode.IMAGE_PULLED, image=name, seconds=round(loop.time() - started_at, 1)
    )


def _explain_failed_pull(name: str, error: BackendError, *, has_local_image: bool) -> str:
    local_hint = "start with --pull missing to use the local image" if has_local_image else ""
    if _RATE_LIMIT_ERROR.search(str(error)):
        remedy = "the registry limits the rate of pulls: try again later, or log in to it for a higher limit"
        return Problem(f"--image: {error}", remedy, local_hint)

    hint = local_hint or describe_missing_image(name)

    # Registries report a missing login in many ways, and some claim that the image does not exist.
    if "/" in name:
        hint = f"{describe_login(name)}; otherwise, {hint}"
    return f"--image: {error}: {hint}"


async def _download_with_login(docker: Docker, name: str) -> None:
    """Pull an image with the stored login, which also raises Docker Hub's rate limit for public images."""
    headers = await build_auth_headers(name)
    try:
        await _download(docker, name, headers)
    except BackendError as error:
        if not headers or isinstance(error, _PullStalledError | EngineUnavailableError):
            raise

        # A registry rejects an expired login even for a public image, and no code identifies that failure.
        # If the image is private, the first error says more than the second.
        try:
            await _download(docker, name, {})
        except BackendError:
            raise error from None


async def _download(docker: Docker, name: str, auth_headers: Mapping[str, str]) -> None:
    loop = asyncio.get_running_loop()
    reported_at = loop.time()
    layers: dict[str, PullProgress] = {}
    downloaded: dict[str, int] = {}

    async with (
        engine_call(f"pull the image '{name}'", timeout=None),
        aclosing(engine_api.pull_image(docker, name, auth_headers)) as stream,
    ):
        async for progress in _iter_progress(name, stream):
            status = progress.get("status")
            if "id" in progress and ("progressDetail" in progress or status in LAYER_DONE_STATUSES):
                layers[progress["id"]] = progress

            # In the other stages of a layer, `current` counts extracted bytes or seconds.
            if "id" in progress and status == LAYER_DOWNLOADING_STATUS:
                downloaded[progress["id"]] = (progress.get("progressDetail") or {}).get("current", 0)

            if loop.time() - reported_at >= PROGRESS_LOG_INTERVAL_SECONDS:
                reported_at = loop.time()
                _log_progress(name, layers, sum(downloaded.values()))


async def _iter_progress(name: str, stream: AsyncIterator[PullProgress]) -> AsyncIterator[PullProgress]:
    """Yield the progress messages of an image pull. Raise `BackendError` if it stalls or fails."""
    loop = asyncio.get_running_loop()
    advanced_at = loop.time()
    latest: dict[str, PullProgress] = {}

    while True:
        try:
            async with asyncio.timeout_at(advanced_at + PULL_IDLE_TIMEOUT_SECONDS):
                progress = await anext(stream)
        except StopAsyncIteration:
            return
        except TimeoutError:
            reason = f"the download has made no progress for {PULL_IDLE_TIMEOUT_SECONDS:g} s"
            raise _PullStalledError(f"cannot pull the image '{name}': {reason}") from None

        # Version 1.48 of the Engine API deprecates `error`.
        if "errorDetail" in progress or "error" in progress:
            detail = (progress.get("errorDetail") or {}).get("message") or progress.get("error")
            message = f"cannot pull the image '{name}': {detail or 'the engine gave no reason'}"
            raise BackendError(message, code=ErrorCode.IMAGE_PULL_FAILED)

        # The containerd image store repeats each layer's state every 100 ms, even if nothing has arrived.
        # Source: daemon/containerd/progress.go of Docker Engine.
        layer = progress.get("id", "")
        if progress != latest.get(layer):
            latest[layer] = progress
            advanced_at = loop.time()
            yield progress


def _log_progress(name: str, layers: dict[str, PullProgress], downloaded_bytes: int) -> None:
    done = sum(layer.get("status") in LAYER_DONE_STATUSES for layer in layers.values())
    log.info(
        "pulling image",
        code=LogCode.IMAGE_PULLING,
        image=name,
        layers=f"{done}/{len(layers)}",
        megabytes=round(downloaded_bytes / 1e6, 1),
    )
