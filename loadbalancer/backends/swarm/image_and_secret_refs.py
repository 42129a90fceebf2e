"""Resolves the image, secrets and configs that a replica's service refers to."""

import posixpath
import re
from dataclasses import replace
from typing import Any

import structlog
from aiodocker import Docker

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.engine_types import DistributionDetails
from loadbalancer.backends.docker.images.registry_auth import build_auth_headers
from loadbalancer.backends.docker.images.resolver import (
    get_tags,
    inspect_image,
    parse_repository,
    resolve_image,
)
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.placement import Platform
from loadbalancer.backends.swarm.service_spec import ObjectReferences
from loadbalancer.config.image_record import ImageOrigin, ImageRecord
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError

DEFAULT_FILE_MODE = 0o444
"""The file mode of secrets and configs, as in `docker service create`."""

REGISTRY_TIMEOUT_SECONDS = 5.0

_REGISTRY_HOST_PATTERN = re.compile(r"(localhost|[^/]*[.:][^/]*)/")

log = structlog.get_logger(__name__)


async def resolve_digest(docker: Docker, spec: ServiceSpec) -> ImageRecord:
    """Resolve a service's image name, pulling the image as `--pull` specifies.

    A tag that came from a registry is checked there again, as `docker service update` does. The result would
    otherwise depend on which manager has pulled the tag before. Any other tag is left alone, because a pull
    would replace the user's build.

    Returns:
        The image. If a registry has it, its ID is the registry digest, which every node can pull.

    Raises:
        BackendError: The image does not exist locally or cannot be pulled.
    """
    image = await resolve_image(docker, spec)
    if image.origin is not ImageOrigin.PULLED:
        if not await _is_in_registry(docker, image, spec.image):
            return image
        if spec.pull == "missing" and "@" not in spec.image:
            image = await _pull_newer(docker, spec) or image
    digest = await find_registry_digest(docker, image.id, spec.image)
    if digest is None:
        return replace(image, origin=ImageOrigin.LOCAL)
    if image.origin is ImageOrigin.PULLED and digest == image.id:
        await _record_pull(docker, f"{parse_repository(spec.image)}@{digest}")
    return replace(image, id=digest, origin=ImageOrigin.PULLED)


async def find_registry_digest(docker: Docker, image_id: str, name: str) -> str | None:
    """Return an image's digest in the repository of `name`, or None if it has none or is missing."""
    details = await inspect_image(docker, image_id) or {}
    for reference in details.get("RepoDigests") or ():
        repository, _, digest = reference.partition("@")
        if repository == parse_repository(name):
            return str(digest)
    return None


async def _is_in_registry(docker: Docker, image: ImageRecord, name: str) -> bool:
    """Return whether the repository of `name` is known to have an image that the engine has too."""
    digest = await find_registry_digest(docker, image.id, name)
    if digest is None:
        return False

    # The classic image store learns a digest only from a pull or a push. The containerd store reports the
    # ID as the digest of every image, which proves nothing.
    if digest != image.id or "@" in name:
        return True

    reference = f"{parse_repository(name)}@{digest}"
    if await _has_pull_record(docker, reference):
        return True

    if image.origin is ImageOrigin.UPLOADED:
        return False
    # A name such as `shop` would be sent to Docker Hub, which the user may never have meant.
    if _REGISTRY_HOST_PATTERN.match(name) and await _fetch_distribution(docker, reference):
        return True

    log.info(
        "the image is not known to be in a registry",
        code=LogCode.IMAGE_IS_LOCAL,
        image=name,
        remedy="only nodes that have it can run it; if a registry has it, use --pull always",
    )
    return False


async def _has_pull_record(docker: Docker, reference: str) -> bool:
    return reference in get_tags(await inspect_image(docker, reference) or {})


async def _record_pull(docker: Docker, reference: str) -> None:
    """Make the containerd store remember that an image came from a repository, for every service.

    A pull by digest downloads no layer again, and adds `reference` to the names of the image.
    """
    if not await _has_pull_record(docker, reference):
        await resolve_image(docker, ServiceSpec(image=reference, pull="always"))


async def _pull_newer(docker: Docker, spec: ServiceSpec) -> ImageRecord | None:
    try:
        return await resolve_image(docker, spec.model_copy(update={"pull": "always"}))
    except BackendError as error:
        log.warning(
            "cannot check the registry for a newer image",
            code=LogCode.IMAGE_CHECK_FAILED,
            image=spec.image,
            reason=str(error.__cause__ or error),
            remedy="this manager's copy is used; with --pull always, the deployment fails instead",
        )
        return None


async def _fetch_distribution(docker: Docker, reference: str) -> DistributionDetails:
    """Return what a registry says about an image, or an empty dict if it lacks it or does not respond."""
    try:
        async with swarm_call("look up the image in its registry", REGISTRY_TIMEOUT_SECONDS):
            headers = await build_auth_headers(reference)
            return await engine_api.inspect_distribution(docker, reference, headers)
    except BackendError:
        return {}


async def fetch_platforms(docker: Docker, reference: str) -> list[Platform]:
    """Return the platforms for which a registry has an image. Return none if the image is local or the
    registry does not respond, because the nodes may have the image already.
    """
    if "@" not in reference:
        return []
    details = await _fetch_distribution(docker, reference)
    # Nodes report 32-bit ARM under many names, such as armv7l, and none of them is `arm`.
    return [
        {
            "OS": platform["os"],
            "Architecture": "" if platform["architecture"] == "arm" else platform["architecture"],
        }
        for platform in details.get("Platforms") or ()
    ]


async def resolve_image_reference(docker: Docker, version: ServiceVersion) -> str:
    """Return a reference to a version's image that is valid on every node.

    A registry image is pinned by digest, so a node that lacks it pulls exactly that image. A locally built
    image is referenced by id and must already exist on each node.
    """
    if version.image_id is None:
        return version.spec.image
    by_digest = f"{parse_repository(version.spec.image)}@{version.image_id}"
    if version.image_origin is not None:
        return by_digest if version.image_origin is ImageOrigin.PULLED else version.image_id

    # The origin is unknown, so the engine must tell which form it knows.
    for reference in (by_digest, version.image_id):
        with ignore_not_found():
            await engine_api.inspect_image(docker, reference)
            return reference
    return by_digest


async def resolve_secrets_and_configs(docker: Docker, spec: ServiceSpec) -> dict[str, ObjectReferences]:
    """Return the `Secrets` and `Configs` fields of a service's container spec.

    Raises:
        BackendError: A secret or config does not exist.
    """
    found: dict[str, ObjectReferences] = {}
    for kind, names, api in (
        ("Secret", spec.secrets, docker.secrets),
        ("Config", spec.configs, docker.configs),
    ):
        ids_by_name = {item["Spec"]["Name"]: item["ID"] for item in await api.list()} if names else {}
        found[f"{kind}s"] = [_build_reference(kind, name, ids_by_name) for name in names]
    return found


def list_object_files(spec: ServiceSpec) -> list[str]:
    """Return the absolute paths at which a container has its secrets and configs."""
    paths = []
    for directory, references in (("/run/secrets", spec.secrets), ("/", spec.configs)):
        for reference in references:
            name, _, file = reference.partition(":")
            paths.append(posixpath.join(directory, file or name))
    return paths


def _build_reference(kind: str, text: str, ids_by_name: dict[str, str]) -> dict[str, Any]:
    """Return the Engine API object that mounts a secret or config into a container. `text` is `NAME` or
    `NAME:FILE`.
    """
    name, _, file = text.partition(":")
    if name not in ids_by_name:
        noun = kind.lower()
        raise BackendError(
            f"--swarm-{noun}: the Swarm has no {noun} '{name}'; to create it, run: docker {noun} create "
            f"{name} FILE",
            code=ErrorCode.SWARM_OBJECT_NOT_FOUND,
        )
    default = name if kind == "Secret" else f"/{name}"
    target = {"Name": file or default, "UID": "0", "GID": "0", "Mode": DEFAULT_FILE_MODE}
    return {f"{kind}ID": ids_by_name[name], f"{kind}Name": name, "File": target}
