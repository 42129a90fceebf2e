"""Removes the images that a service has pulled, once none of its versions has them.

The record of a pull is a further tag of the image, `loadbalancer-pulled:FLEET-HASH`. The hash covers the
image's ID, and its name unless the user had that name before. Unlike a field of the saved state, a tag stays
on its engine when a backup is restored elsewhere, and disappears if the user deletes the image.

In doubt, an image stays. So does one whose load balancer was killed between the pull and the record.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager

import structlog
from aiodocker import Docker

from loadbalancer.api.defaults import UNNAMED_IMAGE_REPOSITORY
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import engine_call
from loadbalancer.backends.docker.engine_types import ImageSummary
from loadbalancer.backends.docker.images.loader import LIST_ALL_TIMEOUT_SECONDS
from loadbalancer.backends.docker.images.resolver import (
    RETAINED_REPOSITORY,
    format_image_name,
    get_image_id,
    get_tags,
    inspect_image,
    list_image_names,
    parse_repository,
    tag_image,
    untag_image,
)
from loadbalancer.errors import BackendError

PULLED_REPOSITORY = "loadbalancer-pulled"
"""The repository name of the tags that record which images a service has pulled."""

log = structlog.get_logger(__name__)


class PulledImages:
    """Records and removes the images that one service has pulled. A failure causes only a warning."""

    def __init__(self, docker: Docker, fleet: str) -> None:
        self._docker = docker
        self._fleet = fleet
        self._lock = asyncio.Lock()
        self._saved: frozenset[str] = frozenset()
        """The IDs of the images of the saved versions."""
        self._unsaved: str | None = None
        """The ID of the image that is being deployed, until a saved version has it."""
        self._is_removal_due = False

    @asynccontextmanager
    async def record_pull(self, name: str) -> AsyncIterator[None]:
        """Record the image that the block pulls, if the engine has lacked it."""
        known_ids = previous = None
        with _log_failure():
            previous = await inspect_image(self._docker, name)
            known_ids = await _list_candidate_ids(self._docker, name)

        yield

        with _log_failure():
            if known_ids is None or (image := await inspect_image(self._docker, name)) is None:
                return

            if digest := _choose_record(name, image, previous, known_ids):
                self.spare(image["Id"])
                await tag_image(self._docker, image["Id"], self._format_record(digest))
                self._is_removal_due = True

    def spare(self, image_id: str) -> None:
        """Keep the image of a version that is being prepared, until the next such version takes its place."""
        if image_id not in self._saved:
            self._unsaved = image_id

    async def remove_others(self, saved_ids: Collection[str]) -> None:
        """Remove the pulled images that no saved version has.

        The engine is asked only after a pull, or when an image has left the history. An image that something
        else still uses is tried again at the next such time.
        """
        async with self._lock:
            is_due = self._is_removal_due or not self._saved.issubset(saved_ids)
            self._saved, self._is_removal_due = frozenset(saved_ids), False
            if self._unsaved in self._saved:
                self._unsaved = None
            if not is_due:
                return

            with _log_failure():
                for record in await self._list_records():
                    with _log_failure():
                        await self._remove_if_unused(record)

    async def forget_all(self) -> None:
        """Remove the records, and leave the images to the user. May raise `BackendError`."""
        async with self._lock, engine_call("forget the pulled images"):
            self._saved, self._unsaved, self._is_removal_due = frozenset(), None, False
            for record in await self._list_records():
                await untag_image(self._docker, record)

    async def _list_records(self) -> set[str]:
        async with engine_call("list the pulled images"):
            return await list_image_names(self._docker, PULLED_REPOSITORY, self._fleet)

    def _format_record(self, digest: str) -> str:
        return format_image_name(PULLED_REPOSITORY, self._fleet, digest)

    async def _remove_if_unused(self, record: str) -> None:
        image_id = await get_image_id(self._docker, record)
        if image_id is None or image_id in self._saved or image_id == self._unsaved:
            return

        # The engine refuses to remove an image that is in use, but removes any one of its several names.
        if await _is_used_by_engine(self._docker, image_id):
            return

        # This lookup comes last, so that a name has as little time as possible to move to another image.
        image = await inspect_image(self._docker, record)
        if image is None or _is_used_by_fleet(image):
            return

        names = [name for name in _list_names(image) if self._format_record(_hash(image_id, name)) == record]
        async with engine_call("remove the image of an old version"):
            for name in names:
                await untag_image(self._docker, name)
            for reference in _list_leftover_digests(await inspect_image(self._docker, record) or {}):
                await untag_image(self._docker, reference)
            await untag_image(self._docker, record)

        is_deleted = await get_image_id(self._docker, image_id) is None
        if is_deleted or names:
            log.info(
                "image removed" if is_deleted else "image untagged; it stays under its other names",
                code=LogCode.IMAGE_REMOVED,
                image=names[0] if names else image_id,
                id=image_id,
            )


async def _list_candidate_ids(docker: Docker, name: str) -> set[str]:
    """Return the IDs of the images in the repository of `name`, and of those without a name.

    Any other image that a pull finds on the engine still has its name afterwards. A list of all images would
    delay each pull, because the containerd image store computes their sizes.
    """
    async with engine_call("list the images", LIST_ALL_TIMEOUT_SECONDS):
        related = await engine_api.list_images(docker, filters={"reference": [parse_repository(name)]})
        dangling = await engine_api.list_images(docker, filters={"dangling": ["true"]})
    return {image["Id"] for image in (*related, *dangling)}


def _choose_record(
    name: str, image: ImageSummary, previous: ImageSummary | None, known_ids: Collection[str]
) -> str | None:
    """Return the hash with which to record a pull, or None if the image is the user's.

    An image or a name that a load balancer has pulled is not the user's. A pipeline may give one image a
    second tag, or move one tag from image to image.

    Args:
        image: The image after the pull.
        previous: The image that had the name before the pull.
        known_ids: The result of `_list_candidate_ids` before the pull.
    """
    # A tag in `RETAINED_REPOSITORY` proves nothing, since another service may have just found the image.
    references = (*(image.get("RepoTags") or ()), *(image.get("RepoDigests") or ()))
    repositories = {parse_repository(other) for other in references if not _is_in(RETAINED_REPOSITORY, other)}
    was_present = image["Id"] in known_ids or bool(repositories - {parse_repository(name)})
    if was_present and not _list_hashes(image):
        return None

    is_users_name = (
        previous is not None and "@" not in name and _hash(previous["Id"], name) not in _list_hashes(previous)
    )
    return _hash(image["Id"], "" if is_users_name else name)


def _list_hashes(image: ImageSummary) -> set[str]:
    """Return the hashes in the records that any service has given an image."""
    return {tag.rpartition("-")[2] for tag in get_tags(image) if _is_in(PULLED_REPOSITORY, tag)}


def _hash(image_id: str, name: str) -> str:
    """Return a hash of an image's ID and name that fits into a tag."""
    # Podman omits the algorithm from some IDs.
    text = f"{image_id.removeprefix('sha256:')} {name and _normalize(name)}"
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _normalize(name: str) -> str:
    """Return one spelling for names such as `nginx` and `docker.io/library/nginx:latest`."""
    if "@" in name:  # A pull by digest creates no tag.
        return name
    return f"{parse_repository(name)}:{name.rpartition('/')[2].partition(':')[2] or 'latest'}"


def _is_in(repository: str, name: str) -> bool:
    return parse_repository(name).removeprefix("localhost/") == repository


def _list_names(image: ImageSummary) -> list[str]:
    """Return an image's tags other than records. The containerd image store lists digests among them."""
    tags = image.get("RepoTags") or ()
    return [name for name in tags if "@" not in name and not _is_in(PULLED_REPOSITORY, name)]


def _list_leftover_digests(image: ImageSummary) -> list[str]:
    """Return the references by digest that a pull has left on an image without names.

    While the image has a name, they must stay: the containerd image store would remove that name with them.
    They also stay if they belong to several repositories, because the user may have pulled one of them.
    """
    digests = [name for name in image.get("RepoDigests") or () if not _is_in(PULLED_REPOSITORY, name)]
    return [] if _list_names(image) or len(set(map(parse_repository, digests))) > 1 else digests


def _is_used_by_fleet(image: ImageSummary) -> bool:
    """Return whether any service on this engine has the image in a version, or has received it for one."""
    return any(
        _is_in(RETAINED_REPOSITORY, name) or _is_in(UNNAMED_IMAGE_REPOSITORY, name)
        for name in _list_names(image)
    )


async def _is_used_by_engine(docker: Docker, image_id: str) -> bool:
    """Return whether a container in any state, or a Swarm service, uses an image."""
    async with engine_call("list the users of an image"):
        containers = await engine_api.list_containers(docker, all=True)
        is_manager = ((await docker.system.info()).get("Swarm") or {}).get("ControlAvailable")
        references = await engine_api.list_service_images(docker) if is_manager else []

    if any(container["ImageID"] == image_id for container in containers):
        return True

    # A service has `NAME:TAG@DIGEST`, and the engine may know the image by either part.
    names = {name for reference in references for name in (reference, reference.partition("@")[0])}
    return image_id in [await get_image_id(docker, name) for name in names]


@contextmanager
def _log_failure() -> Iterator[None]:
    try:
        yield
    except BackendError as error:
        log.warning(
            "cannot clean up images of old versions", code=LogCode.IMAGE_CLEANUP_FAILED, reason=str(error)
        )
