"""Docker Engine API client, built on `aiodocker`.

This module adds timeouts, readable error messages, and what a long-running client needs: it does not leak
connections, and it renegotiates the API version after an engine upgrade or downgrade.
"""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import aiohttp
import structlog
from aiodocker import Docker
from aiodocker.exceptions import DockerError

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.errors import BackendError, EngineUnavailableError
from loadbalancer.fleet.rules.reason_codes import Reason

CONNECT_TIMEOUT_SECONDS = 5.0

CALL_TIMEOUT_SECONDS = 20.0
"""Timeout for calls that do not wait for a container. It is generous because a loaded engine can be slow."""

UNREACHABLE_STATUS = 900
"""The status that aiodocker reports for a call that did not reach the engine."""

NOT_FOUND = 404
CONFLICT = 409
INTERNAL_ERROR = 500

MAX_IMAGE_READS = 4
"""How often to try a read of images that collides with the removal of one."""

NEWEST_TESTED_API_VERSION = "1.51"
"""The API version of Docker Engine 28.5. A later one may lack fields that the backends read."""

_API_VERSION_MISMATCH = re.compile(r"client version \S+ is too (?:old|new)")
"""Matches the error for an unsupported API version. Source: api/server/middleware/version.go of Docker
Engine. The oldest supported version depends on the release, and on `DOCKER_MIN_API_VERSION`. Current releases
of Engine 29 default to 1.40 (daemon/config/config.go).
"""

NO_QUORUM = "the Swarm's managers have lost their quorum, or are electing a leader"

Fence = Callable[[], Awaitable[None]]
"""Raises `NotLeaderError` unless this load balancer is currently allowed to change the fleet's replicas."""

log = structlog.get_logger(__name__)


class EngineConnectivity:
    """Tracks whether the Docker Engine is reachable, and logs each outage and recovery once.

    Args:
        on_failure: Called after each failed engine call, with the duration of the outage so far in seconds.
    """

    def __init__(self, on_failure: Callable[[float], None] = lambda seconds: None) -> None:
        self._lost_at: float | None = None
        self.problem = ""
        """A message if the engine is unreachable, otherwise an empty string."""
        self.outage_count = 0
        """How often the Docker Engine has become unreachable. Each outage may have been a restart with
        different settings.
        """
        self._on_failure = on_failure

    def record_failure(self, error: BackendError) -> None:
        now = asyncio.get_running_loop().time()
        if self._lost_at is None:
            self._lost_at = now
            self.outage_count += 1

        problem = Reason("the Docker Engine is not responding", ErrorCode.ENGINE_UNAVAILABLE)
        if error.code is ErrorCode.SWARM_HAS_NO_LEADER:
            problem = Reason(NO_QUORUM, error.code)
        if problem.code is not Reason.from_source(self.problem).code:
            self.problem = problem
            log.warning(problem.summary, code=LogCode.ENGINE_UNAVAILABLE, reason=str(error))

        self._on_failure(now - self._lost_at)

    def record_success(self) -> None:
        if self._lost_at is not None:
            log.info("the Docker Engine is responding again", code=LogCode.ENGINE_RECOVERED)
        self._lost_at, self.problem = None, ""


def parse_api_version(text: str) -> tuple[int, ...]:
    """Convert a version such as `1.41` or `v1.41` to a tuple that sorts correctly."""
    return tuple(int(part) for part in text.removeprefix("v").split("."))


def choose_api_version(oldest: str, newest: str) -> str:
    """Return the version in an engine's range that is closest to the newest tested one."""
    capped = min(newest, NEWEST_TESTED_API_VERSION, key=parse_api_version)
    return max(oldest, capped, key=parse_api_version)


def _may_be_image_race(method: str, path: str, status: int) -> bool:
    """Return whether a call may have failed only because another client was removing an image.

    The containerd image store reads images without a lock. Its list then fails with 404, although the removed
    image may be any other one, and the details of an image fail with 500.
    """
    if method != "GET" or not (path.startswith("images/") and path.endswith("/json")):
        return False
    return status == (NOT_FOUND if path == "images/json" else INTERNAL_ERROR)


class EngineClient(Docker):
    """A Docker Engine client without a connection limit, so that no call waits for another to finish.

    Args:
        url: The engine's address, or None for the Docker context or the default socket.
    """

    def __init__(self, url: str | None, timeout: aiohttp.ClientTimeout) -> None:
        super().__init__(url, timeout=timeout)
        self.connector._limit = 0
        self._logged_warnings: set[str] = set()

    async def _check_version(self) -> None:
        """Negotiate the API version. On its own, aiodocker would take the engine's newest."""
        if self.api_version == "auto":
            engine = await self._query_json("version", versioned_api=False)
            oldest = engine.get("MinAPIVersion") or "1.0"
            self.api_version = "v" + choose_api_version(oldest, engine["ApiVersion"])

    @asynccontextmanager
    async def _query(
        self, path: Any, method: str = "GET", **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request to the Docker Engine and yield the response. On exit, close the connection if the
        response was not read completely.

        aiodocker leaves closing to the engine, so an abandoned log stream would hold its connection until the
        container exits.
        """
        try:
            response = await self._do_query(path, method, **options)
        except DockerError as error:
            if _API_VERSION_MISMATCH.search(error.message) is None:
                raise
            # The engine was upgraded or downgraded. It did not process the request, so a retry is safe.
            self.api_version = "auto"
            response = await self._do_query(path, method, **options)
        try:
            yield response
        finally:
            engine_api.close_response(response)

    async def _query_json(self, path: Any, method: str = "GET", **options: Any) -> Any:
        """Send a request to the Docker Engine and return the parsed JSON response. Each distinct warning in a
        response, such as one about an ignored resource limit, is logged once.
        """
        for attempt in range(1, MAX_IMAGE_READS + 1):
            try:
                response = await super()._query_json(path, method, **options)
                break
            except DockerError as error:
                if attempt == MAX_IMAGE_READS or not _may_be_image_race(method, str(path), error.status):
                    raise

        if method == "POST" and isinstance(response, dict):
            for warning in response.get("Warnings") or ():
                if warning not in self._logged_warnings:
                    self._logged_warnings.add(warning)
                    log.warning(
                        "the Docker Engine returned a warning",
                        code=LogCode.ENGINE_WARNING,
                        reason=warning,
                    )
        return response


class TunnelEngineClient(EngineClient):
    """A client whose connections come from `connector`, and that may be closed while others still hold it.

    Args:
        closed_message: The text of the `EngineUnavailableError` that a call raises after that.
    """

    def __init__(self, connector: aiohttp.BaseConnector, closed_message: str) -> None:
        Docker.__init__(self, "http://localhost", connector, timeout=aiohttp.ClientTimeout(total=None))
        self._logged_warnings = set()
        self._closed_message = closed_message

    async def _do_query(self, *args: Any, **kwargs: Any) -> aiohttp.ClientResponse:
        if self.session.closed:
            raise EngineUnavailableError(self._closed_message)

        try:
            return await super()._do_query(*args, **kwargs)
        except AssertionError:
            # aiohttp repeats a GET whose connection has broken, and asserts that its session is still open.
            if not self.session.closed:
                raise
            raise EngineUnavailableError(self._closed_message) from None


def connect(fence: Fence | None = None) -> Docker:
    """Create a Docker Engine client for `DOCKER_HOST`, or else the Docker context, or else the default
    socket.

    This is the order of the Docker CLI (in 28.2, `DOCKER_HOST` also overrides `DOCKER_CONTEXT`). On its own,
    aiodocker would prefer the context.

    Args:
        fence: Called before each request other than GET and HEAD, and raises to block it. None allows all
            requests.

    Raises:
        BackendError: No engine was found, or its address is invalid.
    """
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_SECONDS)
    if not (host := os.environ.get("DOCKER_HOST")):
        os.environ.pop("DOCKER_HOST", None)  # Docker treats an empty value as unset, but aiodocker does not.
    try:
        docker = EngineClient(host or None, timeout)
    except (AssertionError, ValueError, ImportError, DockerError) as error:
        detail = f" ({error})" if str(error) else ""
        raise BackendError(
            f"no Docker Engine found{detail}; start it, mount its socket, or set DOCKER_HOST; or run "
            "replicas as processes with --backend process",
            code=ErrorCode.ENGINE_UNAVAILABLE,
        ) from None
    if fence is not None:
        docker.session.detach()
        docker.session = aiohttp.ClientSession(
            connector=docker.connector, timeout=timeout, middlewares=(_make_fence_middleware(fence),)
        )
    return docker


@asynccontextmanager
async def open_client(fence: Fence | None = None) -> AsyncIterator[Docker]:
    """Yield a new Docker Engine client, and close it if the block raises. If the block succeeds, the client
    stays open and the caller must close it later.
    """
    docker = connect(fence)
    try:
        yield docker
    except BaseException:
        await docker.close()
        raise


def _make_fence_middleware(fence: Fence) -> aiohttp.ClientMiddlewareType:
    async def check(
        request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        if request.method not in ("GET", "HEAD"):
            await fence()
        return await handler(request)

    return check


@contextmanager
def ignore_not_found() -> Iterator[None]:
    """Suppress the engine's 404 error for a container, network or volume that does not exist."""
    try:
        yield
    except DockerError as error:
        if error.status != NOT_FOUND:
            raise


@asynccontextmanager
async def engine_call(
    action: str,
    timeout: float | None = CALL_TIMEOUT_SECONDS,
    explain: Callable[[str], str] = lambda message: message,
) -> AsyncIterator[None]:
    """Apply a timeout to the engine calls in the block, and translate their failures into readable errors.

    Args:
        action: The purpose of the calls, as a verb phrase that follows "cannot".
        timeout: The timeout in seconds, or None if the caller sets its own.
        explain: Rewrites the engine's error message.

    Raises:
        EngineUnavailableError: The engine is unreachable or timed out.
        BackendError: The engine rejected a call.
    """
    try:
        async with asyncio.timeout(timeout):
            yield
    except TimeoutError:
        limit = "in time" if timeout is None else f"within {timeout:g} s"
        raise EngineUnavailableError(f"cannot {action}: the Docker Engine did not respond {limit}") from None
    except DockerError as error:
        if error.status == UNREACHABLE_STATUS:
            raise EngineUnavailableError(
                f"cannot {action}: the Docker Engine cannot be reached; check that it is running and that "
                f"this user can access its socket ({error.message})"
            ) from error
        raise BackendError(
            f"cannot {action}: {explain(error.message)}", code=ErrorCode.DOCKER_ERROR
        ) from error
    except (aiohttp.ClientError, OSError) as error:
        raise EngineUnavailableError(
            f"cannot {action}: the connection to the Docker Engine was lost: {error}"
        ) from error


async def find_container(docker: Docker, name_or_id: str) -> ContainerDetails | None:
    """Return the inspect data of a container, or None if it does not exist. Call this in an `engine_call`."""
    with ignore_not_found():
        return await engine_api.inspect_container(docker, name_or_id)
    return None


async def remove_container(docker: Docker, container_id: str, *, keep_volumes: bool = False) -> None:
    """Kill and remove a container, and wait until it is gone. May raise `BackendError`.

    Args:
        keep_volumes: Whether to keep its anonymous volumes. Named ones are always kept.
    """
    container = docker.containers.container(container_id)
    async with engine_call("remove a replica"):
        try:
            await container.delete(force=True, v=not keep_volumes)
        except DockerError as error:
            if error.status == NOT_FOUND:
                return
            if error.status != CONFLICT:
                raise
            with ignore_not_found():
                await container.wait(condition="removed")  # Another call is already removing it.


async def inspect_labelled_containers(docker: Docker, label: str, value: str) -> list[ContainerDetails]:
    """Return the inspect data of every container, running or not, whose `label` has this value."""
    filters = {"label": [f"{label}={value}"]}
    inspected = []
    async with engine_call("list the replicas"):
        for container in await engine_api.list_containers(docker, all=True, filters=filters):
            with ignore_not_found():
                inspected.append(await engine_api.inspect_container(docker, container["Id"]))
    return inspected
