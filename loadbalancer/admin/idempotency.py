"""Idempotency keys: applies a change only once, even if the client retries after losing the response.

The client sends a unique `Idempotency-Key` header with each change
(draft-ietf-httpapi-idempotency-key-header). The dashboard relies on this, because browsers abort requests
when the network configuration changes, which happens whenever a container starts.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256
from typing import Any

from quart import Quart, request
from quart.typing import ResponseReturnValue

from loadbalancer.admin.auth.csrf import is_mutating
from loadbalancer.admin.auth.guests import is_guest
from loadbalancer.admin.common.service_context import get_current_service_name
from loadbalancer.errors import IdempotencyKeyReusedError
from loadbalancer.fleet.command_queue import withdraw_command

KEY_HEADER = "Idempotency-Key"

MAX_CACHED_RESPONSES = 1000
"""Maximum number of responses that are kept for retried requests. The oldest are evicted first."""


class IdempotencyCache:
    """Caches the responses to mutating requests by idempotency key."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[bytes, asyncio.Future[ResponseReturnValue]]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The running handlers, by key."""
        self._clients: Counter[str] = Counter()
        """How many requests wait for the response, by key."""

    async def run_once(
        self, key: str, fingerprint: bytes, handler: Callable[[], Awaitable[ResponseReturnValue]]
    ) -> ResponseReturnValue:
        """Run `handler` and return its response. If an earlier request used the same key, wait for that
        request's response instead.

        If the handler raises, it has changed nothing, so the key is forgotten and the request can be retried.

        Args:
            key: The client's idempotency key.
            fingerprint: A digest of the request, used to detect reuse of the key.
            handler: Applies the change. It keeps running if all its clients disconnect, unless it still
                waits in a command queue. It is then withdrawn, and a retry runs it again.

        Raises:
            IdempotencyKeyReusedError: The key was already used for a different request.
        """
        if key not in self._entries:
            finished = [old_key for old_key, (_, response) in self._entries.items() if response.done()]
            for old_key in finished[: 1 - MAX_CACHED_RESPONSES]:
                del self._entries[old_key]

            response = asyncio.get_running_loop().create_future()
            self._entries[key] = fingerprint, response
            # A task would keep the whole request in memory, so only the response is cached.
            self._tasks[key] = asyncio.create_task(self._run_handler(key, response, handler), name="change")

        cached_fingerprint, response = self._entries[key]
        if cached_fingerprint != fingerprint:
            raise IdempotencyKeyReusedError

        self._clients[key] += 1
        try:
            await asyncio.wait([response])
        finally:
            self._clients -= Counter([key])
            if key not in self._clients and key in self._tasks:
                withdraw_command(self._tasks[key])

        if response.cancelled():  # This retry has arrived while the first attempt was being withdrawn.
            return await self.run_once(key, fingerprint, handler)
        return response.result()

    async def _run_handler(
        self,
        key: str,
        response: asyncio.Future[ResponseReturnValue],
        handler: Callable[[], Awaitable[ResponseReturnValue]],
    ) -> None:
        try:
            response.set_result(await handler())
        except asyncio.CancelledError:
            del self._entries[key]
            response.cancel()
            raise
        except Exception as error:
            del self._entries[key]
            response.set_exception(error)
            response.exception()  # Mark it as retrieved, in case all clients have disconnected.
        finally:
            del self._tasks[key]


async def fingerprint_request() -> bytes:
    """Return a digest of the current request's method, path, query and body."""
    body: bytes = await request.body
    return sha256(f"{request.method} {request.full_path}\n".encode() + body).digest()


def add_idempotency(app: Quart) -> None:
    """Respond to a repeated mutating request with the cached response for its `Idempotency-Key` header.

    A `before_request` hook that responded would skip the hooks that are registered after it, and those may
    refuse the request. The cache therefore wraps the step that follows all hooks.
    """
    cache = IdempotencyCache()
    dispatch = app.dispatch_request

    async def dispatch_once(*args: Any) -> ResponseReturnValue:  # Versions of Quart differ in the arguments.
        key = request.headers.get(KEY_HEADER, "")
        if not key or not _can_replay_response():
            return await dispatch(*args)

        # Hashing bounds the memory that a key uses. Keys are scoped to the service, and a guest must not
        # use up the owner's.
        scoped_key = sha256(f"{get_current_service_name()} {is_guest()} {key}".encode()).hexdigest()
        return await cache.run_once(scoped_key, await fingerprint_request(), partial(dispatch, *args))

    app.dispatch_request = dispatch_once  # type: ignore[method-assign, assignment]


def _can_replay_response() -> bool:
    """Return whether the current request is a change whose response can be given again."""
    if request.endpoint is None or not is_mutating(request.method, request.path):
        return False

    # Signing in twice is harmless, and a cached response could hand one session to two clients.
    # The output of a command and a backup have no bound.
    return request.path not in ("/lb/session", "/lb/run") and not request.path.startswith("/lb/backup")
