"""Engine API calls to a Swarm manager, in addition to those in `docker.client`.

`aiodocker` can update only a service's image, so this module sends complete service specs itself.
"""

import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

from aiodocker import Docker
from aiodocker.exceptions import DockerError

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import CALL_TIMEOUT_SECONDS, NO_QUORUM, engine_call
from loadbalancer.backends.docker.images.registry_auth import build_auth_headers
from loadbalancer.errors import BackendError, EngineUnavailableError

UNAVAILABLE = 503
"""The HTTP status from an engine that is not a Swarm manager."""

OUT_OF_SEQUENCE = "out of sequence"
"""Text in the error that Swarm returns if an object was changed between reading and updating it."""

MAX_UPDATE_ATTEMPTS = 10
"""Maximum attempts to update a service, a node or a config when concurrent updates conflict."""

ENGINE_PING_TIMEOUT_SECONDS = 2.0

_NO_LEADER_PATTERN = re.compile(
    r"does not have a leader|deadline ?exceeded|context canceled|raft:", re.IGNORECASE
)
"""Matches a manager's errors during a leader election or after a loss of quorum."""

_RPC_ERROR_PREFIX = re.compile(r"^rpc error: code = \w+ desc = ")


@asynccontextmanager
async def swarm_call(
    action: str,
    timeout: float | None = CALL_TIMEOUT_SECONDS,
    explain: Callable[[str], str] = lambda message: message,
) -> AsyncIterator[None]:
    """Apply a timeout to the Swarm API calls in the block, and translate their failures into readable errors.
    The arguments are those of `engine_call`.

    Raises:
        EngineUnavailableError: The manager is unreachable, or the Swarm currently has no leader.
        BackendError: The manager rejected a call, or the engine is not a manager.
    """
    try:
        async with engine_call(action, timeout, lambda message: explain(_RPC_ERROR_PREFIX.sub("", message))):
            yield
    except EngineUnavailableError:
        raise
    except BackendError as error:
        cause = error.__cause__
        if isinstance(cause, DockerError):
            if cause.status == UNAVAILABLE and "manager" in str(cause.message):
                raise BackendError(
                    f"cannot {action}: this Docker Engine is not a Swarm manager; run the load balancer on "
                    "a manager (--constraint node.role==manager), or create one with: docker swarm init",
                    code=ErrorCode.NOT_SWARM_MANAGER,
                ) from error
            if _NO_LEADER_PATTERN.search(str(cause.message)):
                raise EngineUnavailableError(
                    f"cannot {action}: {NO_QUORUM}: {cause.message}",
                    code=ErrorCode.SWARM_HAS_NO_LEADER,
                ) from error
        raise


async def explain_outage(docker: Docker, error: BackendError) -> BackendError:
    """Return the error of a Swarm call, or a lost quorum if that explains it.

    Without a quorum, a manager lets calls hang for longer than their timeout. Its engine still responds to
    those that need no other manager.
    """
    if error.code is not ErrorCode.ENGINE_UNAVAILABLE:
        return error

    try:
        async with engine_call("reach the Docker Engine", ENGINE_PING_TIMEOUT_SECONDS):
            await docker.version()
    except BackendError:
        return error

    # The engine may just have come back, so the Swarm gets another try.
    try:
        async with swarm_call("list the nodes", ENGINE_PING_TIMEOUT_SECONDS):
            await docker.nodes.list()
    except EngineUnavailableError:
        return EngineUnavailableError(NO_QUORUM, code=ErrorCode.SWARM_HAS_NO_LEADER)
    except BackendError:
        pass
    return error


async def create_service(docker: Docker, name: str, configuration: dict[str, Any]) -> str:
    """Create a Swarm service, passing the registry credentials for its image. Return the service ID.

    Raises:
        DockerError: The name is taken (status 409), or the manager rejected the request.
    """
    headers = await build_auth_headers(configuration["TaskTemplate"]["ContainerSpec"]["Image"])
    return await engine_api.create_service(docker, {"Name": name, **configuration}, headers)


async def update_service(
    docker: Docker, service_id: str, mutate: Callable[[dict[str, Any]], None]
) -> dict[str, Any]:
    """Read a Swarm service's spec, modify it and write it back. Return the new spec.

    Args:
        mutate: Modifies the spec in place. If someone else updated the service meanwhile, the spec is read
            again and `mutate` is called again.

    Raises:
        DockerError: The service does not exist (status 404), or the manager rejected the request.
    """
    for attempt in range(1, MAX_UPDATE_ATTEMPTS + 1):
        service = dict(await docker.services.inspect(service_id))
        spec: dict[str, Any] = service["Spec"]
        previous_template = spec["TaskTemplate"]
        mutate(spec)
        template = spec["TaskTemplate"]

        # A service keeps its stored credentials unless new ones are sent.
        headers = (
            {}
            if template is previous_template
            else await build_auth_headers(template["ContainerSpec"]["Image"])
        )

        # The manager rejects the update if the service has changed since this version of it was read.
        try:
            await engine_api.update_swarm_object(
                docker, f"services/{service['ID']}", service["Version"]["Index"], spec, headers
            )
        except DockerError as error:
            if OUT_OF_SEQUENCE not in str(error.message) or attempt == MAX_UPDATE_ATTEMPTS:
                raise
        else:
            return spec
    raise AssertionError  # Unreachable: the last attempt returns or raises.


async def update_labels(docker: Docker, path: str, changes: Mapping[str, str | None]) -> None:
    """Set labels of the node or the config at an API path, or remove those whose value is None.

    Concurrent updates are handled as in `update_service`.
    """
    for attempt in range(1, MAX_UPDATE_ATTEMPTS + 1):
        details = await engine_api.inspect_swarm_object(docker, path)
        merged = {**(details["Spec"].get("Labels") or {}), **changes}
        labels = {name: value for name, value in merged.items() if value is not None}

        try:
            await engine_api.update_swarm_object(
                docker, path, details["Version"]["Index"], {**details["Spec"], "Labels": labels}
            )
        except DockerError as error:
            if OUT_OF_SEQUENCE not in str(error.message) or attempt == MAX_UPDATE_ATTEMPTS:
                raise
        else:
            return
