"""Resolves the image, secrets and configs that a replica's service refers to."""

from typing import Any

import structlog
from aiodocker import Docker

from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.images import resolve_image
from loadbalancer.backends.docker.registry_auth import build_auth_headers
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.placement import Platform
from loadbalancer.backends.swarm.service_spec import ObjectReferences
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.log_codes import LogCode

DEFAULT_FILE_MODE = 0o444
"""The file mode of secrets and configs, as in `docker service create`."""

REGISTRY_TIMEOUT_SECONDS = 5.0

log = structlog.get_logger(__name__)


async def resolve_digest(docker: Docker, spec: ServiceSpec) -> str:
    """Resolve a service's image name, pulling the image as `--pull` specifies.

    A tag that came from a registry is checked there again, as `docker service update` does. The result would
    otherwise depend on which manager has pulled the tag before.

    Returns:
        The registry digest, which every node can pull, or the image id if there is no digest.

    Raises:
        BackendError: The image does not exist locally or cannot be pulled.
    """
    if (
        spec.pull == "missing"
        and "@" not in spec.image
        and await _find_digest(docker, spec.image, spec.image)
    ):
        try:
            await resolve_image(docker, spec.model_copy(update={"pull": "always"}))
        except BackendError as error:
            log.warning(
                "cannot check the registry for a newer image",
                code=LogCode.IMAGE_CHECK_FAILED,
                image=spec.image,
                reason=str(error.__cause__ or error),
                remedy="this manager's copy is used; with --pull always, the deployment fails instead",
            )
    image_id = await resolve_image(docker, spec)
    return await _find_digest(docker, image_id, spec.image) or image_id


async def _find_digest(docker: Docker, image: str, name: str) -> str | None:
    """Return a local image's digest in the repository of `name`, or None if it has none or is missing."""
    async with swarm_call(f"look up the image '{name}'", explain=lambda message: f"--image: {message}"):
        with ignore_not_found():
            for reference in (await docker.images.inspect(image)).get("RepoDigests") or ():
                repository, _, digest = reference.partition("@")
                if repository == _parse_repository(name):
                    return str(digest)
    return None


async def fetch_platforms(docker: Docker, reference: str) -> list[Platform]:
    """Return the platforms for which a registry has an image. Return none if the image is local or the
    registry does not respond, because the nodes may have the image already.
    """
    if "@" not in reference:
        return []
    try:
        async with swarm_call("read the platforms of the image", REGISTRY_TIMEOUT_SECONDS):
            headers = await build_auth_headers(reference)
            details = await docker._query_json(f"distribution/{reference}/json", headers=headers)
    except BackendError:
        return []
    # Nodes report 32-bit ARM under many names, such as armv7l, and none of them is `arm`.
    return [
        {"OS": one["os"], "Architecture": "" if one["architecture"] == "arm" else one["architecture"]}
        for one in details.get("Platforms") or ()
    ]


async def resolve_image_reference(docker: Docker, version: ServiceVersion) -> str:
    """Return a reference to a version's image that is valid on every node.

    A registry image is pinned by digest, so a node that lacks it pulls exactly that image. A locally built
    image is referenced by id and must already exist on each node.
    """
    if version.image_id is None:
        return version.spec.image
    by_digest = f"{_parse_repository(version.spec.image)}@{version.image_id}"
    for reference in (by_digest, version.image_id):
        with ignore_not_found():
            await docker.images.inspect(reference)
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


def _parse_repository(image: str) -> str:
    """Return an image name without its tag, its digest, and the implicit prefixes `docker.io/` and
    `library/`.
    """
    name = image.partition("@")[0].removeprefix("docker.io/").removeprefix("library/")
    head, slash, last = name.rpartition("/")
    return f"{head}{slash}{last.partition(':')[0]}"
