"""Keeps the passwords of `--basic-auth` from the application on the paths that do not ask for them.

A browser that has signed in at `/admin` sends the password to every path of that host (RFC 7617, section
2.2). An application may have Basic credentials of its own, even for the same name, so only bcrypt can tell
whose they are. It runs only for the name of a user, within the limits of `password_checks`, and both results
are cached.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from functools import partial

from loadbalancer.config.values.htpasswd import verify_password
from loadbalancer.local_response import LocalResponse
from loadbalancer.proxy.message.raw_head import get_header_values
from loadbalancer.proxy.middleware.base import (
    AsyncCheck,
    HeaderNameSet,
    MiddlewareContext,
    RequestMiddleware,
    get_client_key,
)
from loadbalancer.proxy.middleware.basic_auth import (
    CHECK_TIMEOUT_SECONDS,
    OVERLOADED,
    TOO_MANY_CHECKS,
    parse_credentials,
)
from loadbalancer.proxy.middleware.password_checks import PasswordCheck, PasswordCheckQueue
from loadbalancer.util.clock_and_random import new_token

MAX_CACHED_RESULTS = 4096
"""A full cache starts over."""

_AUTHORIZATION = HeaderNameSet((b"authorization",))


class PasswordRemover(RequestMiddleware):
    """Removes `Authorization` if it has the name and password of a user.

    Args:
        users: `NAME:HASH` lines. A name may have several hashes.
    """

    name = "basic-auth"

    def __init__(self, users: Iterable[str]) -> None:
        self._hashes: dict[bytes, list[bytes]] = defaultdict(list)
        for line in users:
            user, hashed = line.encode().split(b":")
            self._hashes[user].append(hashed)

        self._digest_key = new_token(16).encode()
        self._results: dict[bytes, bool] = {}
        """Whether credentials are a user's, by their keyed digest."""
        self._checks = PasswordCheckQueue(self._is_cached, self._verify, CHECK_TIMEOUT_SECONDS)

    def on_request(self, context: MiddlewareContext) -> LocalResponse | AsyncCheck | None:
        candidates = [
            credentials
            for value in get_header_values(context.request.outgoing, b"authorization")
            if (credentials := parse_credentials(value)) is not None and credentials[0] in self._hashes
        ]
        if not candidates:
            return None

        # The header must not be repeated (RFC 9110, section 5.3), so a request never needs a second check.
        if len(candidates) > 1:
            context.strip_headers(_AUTHORIZATION)
            return None

        client = get_client_key(context.request)
        is_ours = self._results.get(self._digest(*candidates[0]))
        if is_ours is not None and self._checks.may_use_cache(client):
            if is_ours:
                context.strip_headers(_AUTHORIZATION)
            return None

        check = self._checks.add(client, candidates[0])
        return TOO_MANY_CHECKS if check is None else partial(self._wait_for_check, context, check)

    async def _wait_for_check(self, context: MiddlewareContext, check: PasswordCheck) -> LocalResponse | None:
        is_ours = await check.wait(CHECK_TIMEOUT_SECONDS)
        if is_ours:
            context.strip_headers(_AUTHORIZATION)
        return OVERLOADED if is_ours is None else None

    def _verify(self, user: bytes, password: bytes) -> bool:
        """Return whether the credentials are a user's, and cache the result. This method runs in a thread."""
        is_ours = any(verify_password(password, hashed) for hashed in self._hashes[user])
        if len(self._results) >= MAX_CACHED_RESULTS:
            self._results.clear()
        self._results[self._digest(user, password)] = is_ours
        return is_ours

    def _is_cached(self, user: bytes, password: bytes) -> bool:
        return self._results.get(self._digest(user, password), False)

    def _digest(self, user: bytes, password: bytes) -> bytes:
        return hashlib.blake2s(b"%b:%b" % (user, password), key=self._digest_key).digest()
