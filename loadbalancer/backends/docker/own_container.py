"""Detects when the load balancer's own container is about to be replaced, or when the Docker socket that is
mounted into it has been deleted on the host. Also finds out where that container's ports are published.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import compose_labels, engine_api
from loadbalancer.backends.docker.client import connect, engine_call, ignore_not_found
from loadbalancer.backends.docker.containers.config import get_container_env, get_labels
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.docker.network import inspect_own_container
from loadbalancer.config.options.global_options import IN_IMAGE_VARIABLE
from loadbalancer.errors import BackendError

STALE_SOCKET_SECONDS = 15.0
"""How long the Docker Engine must be unreachable before the load balancer checks whether the mounted socket
has been deleted, as happens when the engine restarts.
"""

STALE_SOCKET_MESSAGE = (
    "the Docker Engine recreated its socket, which a container sees only after a restart; to avoid this, "
    "mount the socket's directory and point DOCKER_HOST at the socket"
)

PORT_LOOKUP_SECONDS = 3.0
"""The lookup of the published ports only serves the log, so it must not hold up the start."""

HUNG_ENGINE_SECONDS = 15.0
"""Even an overloaded engine responds to a ping within this time."""

PING_INTERVAL_SECONDS = 1.0

log = structlog.get_logger(__name__)


async def find_published_ports() -> dict[int, tuple[str, int]]:
    """Return one address and port of the host for each published TCP port of the load balancer's container.

    The result is empty if the Docker Engine cannot tell.
    """
    try:
        async with connect() as docker, engine_call("list the published ports", PORT_LOOKUP_SECONDS):
            details = await inspect_own_container(docker)
    except BackendError:
        return {}

    published = {}
    for name, bindings in (details["NetworkSettings"].get("Ports") or {}).items():
        number, _, protocol = name.partition("/")
        if bindings and protocol == "tcp":
            published[int(number)] = bindings[0]["HostIp"], int(bindings[0]["HostPort"])
    return published


async def wait_until_engine_hangs(timeout: float = HUNG_ENGINE_SECONDS) -> None:
    """Return once the Docker Engine accepts a connection but does not respond. A refusal does not count."""
    with suppress(TimeoutError):
        while True:
            await asyncio.sleep(PING_INTERVAL_SECONDS)
            with suppress(BackendError):
                async with (
                    asyncio.timeout(timeout),
                    connect() as docker,
                    engine_call("ping the Docker Engine", timeout=None),
                ):
                    await engine_api.ping(docker)


def _may_share_fleet(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Whether load balancers with these environments may have the same fleet. Without a name in `LB_FLEET`,
    the fleet depends on other options and on the Compose project.
    """
    names = {env.get("LB_FLEET") or "default" for env in (first, second)}
    return len(names) == 1 or "default" in names


class OwnContainer:
    """The container in which the load balancer runs.

    Args:
        details: The container's inspect data.
        shut_down: Shuts the load balancer down with a reason, so that the engine restarts the container.
    """

    def __init__(self, docker: Docker, details: ContainerDetails, shut_down: Callable[[str], None]) -> None:
        self.details = details
        self._docker = docker
        self._shut_down = shut_down
        self.plain_replacement: ContainerDetails | None = None
        """The inspect data of the web service's own container, if `has_successor` has found that Compose is
        about to start it in place of the load balancer.
        """
        self._is_disconnected = False
        """Whether the mounted Docker socket has been deleted on the host. If so, the engine is unreachable
        until this container restarts.
        """

    async def has_successor(self) -> bool:
        """Whether the load balancer's container is about to be restarted or replaced, so that the next load
        balancer will adopt the replicas.

        A replacement is detectable because Docker Compose creates the new container before it stops the old
        one. It need not be a load balancer: a plain `docker compose up` brings the web service back.
        """
        if self._is_disconnected:
            return True
        try:
            async with engine_call("check for a successor"):
                replacements = await self._inspect_replacements()
        except BackendError as error:
            log.warning("cannot check for a successor", code=LogCode.SUCCESSOR_UNKNOWN, reason=str(error))
            return False

        environments = [get_container_env(details) for details in replacements]
        if load_balancers := [env for env in environments if env.get(IN_IMAGE_VARIABLE) == "1"]:
            # A load balancer of another fleet would leave the replicas running, and never manage them.
            own_env = get_container_env(self.details)
            return any(_may_share_fleet(own_env, env) for env in load_balancers)

        unstarted = (details for details in replacements if details["State"]["Status"] == "created")
        self.plain_replacement = next(unstarted, None)
        return False

    async def _inspect_replacements(self) -> list[ContainerDetails]:
        own_id = self.details["Id"]
        replacements = []
        for container in await engine_api.list_containers(self._docker, all=True):
            has_label = compose_labels.is_replacement(
                container["Labels"] or {}, get_labels(self.details), own_id
            )
            has_name = compose_labels.has_replacement_name(container["Names"] or (), own_id)
            if container["Id"] != own_id and (has_label or has_name):
                with ignore_not_found():
                    replacements.append(await engine_api.inspect_container(self._docker, container["Id"]))
        return replacements

    def on_engine_unreachable(self, seconds: float) -> None:
        """Shut the load balancer down if the mounted Docker socket has been deleted, so that its container
        restarts with the new socket.

        If the container has no restart policy, only log an error.

        Args:
            seconds: How long the engine has been unreachable.
        """
        if self._is_disconnected or seconds < STALE_SOCKET_SECONDS or not self._is_socket_deleted():
            return
        self._is_disconnected = True
        policy = (self.details["HostConfig"].get("RestartPolicy") or {}).get("Name") or "no"
        if policy == "no":
            log.error(
                "dead replicas can no longer be replaced",
                code=LogCode.REPLICA_REPLACEMENT_DISABLED,
                reason=STALE_SOCKET_MESSAGE,
                remedy="restart this container",
            )
        else:
            self._shut_down(STALE_SOCKET_MESSAGE)

    def _is_socket_deleted(self) -> bool:
        """Whether the bind-mounted socket has been deleted on the host."""
        path = getattr(self._docker.connector, "path", None)
        return path is not None and is_mount_source_deleted(path, Path("/proc/self/mountinfo").read_text())


def is_mount_source_deleted(path: str, mounts: str) -> bool:
    """Whether the source of a bind-mounted file has been deleted.

    Args:
        mounts: The contents of /proc/self/mountinfo; see proc(5).
    """
    real = str(Path(path).resolve())
    lines = (line.split(" ") for line in mounts.splitlines())
    return any(fields[4] in (path, real) and fields[3].endswith("//deleted") for fields in lines)
