"""HTTP Basic authentication (`--basic-auth`; RFC 7617).

Once a password has been verified, a keyed digest of it is cached. Credentials that are not in the cache need
a slow bcrypt check, which `password_checks` schedules. Checking an unknown user takes as long as checking a
known one.

All clients share the cache. If each client address needed its own bcrypt check, 20 new visitors per second
would saturate a core. Sharing is safe, because only someone who knows the password gets a cache hit.
"""

import binascii
import hashlib
from collections.abc import Iterable
from functools import partial

import structlog

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.values.htpasswd import MAX_PASSWORD_BYTES, verify_password
from loadbalancer.local_response import LocalResponse, failure_response
from loadbalancer.proxy.message.raw_head import get_header_values
from loadbalancer.proxy.middleware.base import (
    REMOTE_USER_HEADER,
    AsyncCheck,
    HeaderNameSet,
    MiddlewareContext,
    RequestMiddleware,
    get_client_key,
)
from loadbalancer.proxy.middleware.password_checks import Credentials, PasswordCheck, PasswordCheckQueue
from loadbalancer.telemetry.throttled_log import ThrottledLog
from loadbalancer.util.clock_and_random import new_token

CHECK_TIMEOUT_SECONDS = 10.0
"""How long a request waits for its password check."""

_STRIPPED_HEADERS = HeaderNameSet((b"authorization", REMOTE_USER_HEADER))

OVERLOADED = failure_response(
    503,
    "too many password checks are pending; try again",
    (("Retry-After", "1"),),
    code=ErrorCode.BASIC_AUTH_OVERLOADED,
)

TOO_MANY_CHECKS = failure_response(
    429,
    "too many password checks from this address are pending: try again",
    (("Retry-After", "1"),),
    code=ErrorCode.TOO_MANY_ATTEMPTS,
)

log = structlog.get_logger(__name__)


class BasicAuth(RequestMiddleware):
    """Middleware that responds with 401 unless a request has a valid username and password.

    Replicas receive the username in `Remote-User`. All `Authorization` headers are removed, regardless of
    their scheme.

    Args:
        users: One or more `NAME:HASH` lines.
        realm: The realm under which browsers store the password. It is also the service's name in the log.
        route: The path of the route that has these users, if any. It makes a realm of its own.
    """

    name = "basic-auth"

    def __init__(self, users: Iterable[str], realm: str, route: str = "") -> None:
        self._hashes = dict(line.encode().split(b":") for line in users)
        self._decoys = list(self._hashes.values())
        challenge = ("WWW-Authenticate", f'Basic realm="{realm}{route}", charset="UTF-8"')
        self._unauthorized = failure_response(
            401,
            "a valid username and password are required",
            (challenge,),
            code=ErrorCode.BASIC_AUTH_REQUIRED,
        )
        self._keyed_hash = hashlib.blake2s(key=new_token(16).encode())
        self._verified: dict[bytes, bytes] = {}
        """Maps each user who has authenticated to a keyed digest of the password, so that later requests can
        skip bcrypt.
        """
        self._checks = PasswordCheckQueue(self._is_cached, self._verify, CHECK_TIMEOUT_SECONDS)
        self._rejection_log = ThrottledLog(
            partial(log.warning, service=realm), "password refused", code=LogCode.PASSWORD_REJECTED, limit=10
        )

    def on_request(self, context: MiddlewareContext) -> LocalResponse | AsyncCheck | None:
        if context.skips_auth:
            context.strip_headers(_STRIPPED_HEADERS)
            return None
        credentials = _find_credentials(context.request.head)
        if credentials is None:
            return self._unauthorized
        client = get_client_key(context.request)
        if self._checks.may_use_cache(client) and self._is_cached(*credentials):
            _set_authenticated_user(context, credentials[0])
            return None
        # Add the check now, because `_wait_for_check` never starts if the client disconnects immediately.
        check = self._checks.add(client, credentials)
        if check is None:
            self._log_rejection(context, "too many pending checks")
            return TOO_MANY_CHECKS
        return partial(self._wait_for_check, context, check)

    def record_abandoned(self, context: MiddlewareContext) -> bool:
        """Count a client that disconnects during its password check as rejected. Valid cached credentials are
        accepted at once, so the delay alone may have told the client that its guess was wrong.
        """
        self._log_rejection(context, "client left")
        return True

    def _log_rejection(self, context: MiddlewareContext, reason: str) -> None:
        # The username is not logged either, because people sometimes type their password in its place.
        self._rejection_log.log(client=context.request.identity.client, reason=reason)

    async def _wait_for_check(self, context: MiddlewareContext, check: PasswordCheck) -> LocalResponse | None:
        is_valid = await check.wait(CHECK_TIMEOUT_SECONDS)
        if is_valid is None:
            self._log_rejection(context, "check timed out")
            return OVERLOADED
        if not is_valid:
            self._log_rejection(context, "wrong credentials")
            return self._unauthorized
        _set_authenticated_user(context, check.credentials[0])
        return None

    def _verify(self, user: bytes, password: bytes) -> bool:
        """Return whether a password is correct, and cache it if so, even if the request has meanwhile ended.
        This method runs in a thread because bcrypt is slow.
        """
        is_valid = verify_password(password, self._get_hash(user)) and user in self._hashes
        if is_valid:
            self._verified[user] = self._digest(password)
        return is_valid

    def _get_hash(self, user: bytes) -> bytes:
        """Return the user's password hash. For an unknown user, return the hash of some configured user as a
        decoy.

        Hashes take different times to verify. An unknown name therefore always gets the same decoy, so that
        timing does not reveal whether the user exists.
        """
        decoy = self._decoys[int.from_bytes(self._digest(user)) % len(self._decoys)]
        return self._hashes.get(user, decoy)

    def _is_cached(self, user: bytes, password: bytes) -> bool:
        return self._verified.get(user) == self._digest(password)

    def _digest(self, data: bytes) -> bytes:
        keyed_hash = self._keyed_hash.copy()
        keyed_hash.update(data)
        return keyed_hash.digest()


def parse_credentials(authorization: bytes) -> Credentials | None:
    """Return the username and password in a value of `Authorization`, or None if it has none."""
    scheme, _, encoded = authorization.partition(b" ")
    if scheme.lower() != b"basic":
        return None
    try:
        decoded = binascii.a2b_base64(encoded.strip(), strict_mode=True)
    except binascii.Error:
        return None
    user, colon, password = decoded.partition(b":")
    return (user, password[:MAX_PASSWORD_BYTES]) if colon else None


def _find_credentials(head: bytes) -> Credentials | None:
    for authorization in get_header_values(head, b"authorization"):
        if (credentials := parse_credentials(authorization)) is not None:
            return credentials
    return None


def _set_authenticated_user(context: MiddlewareContext, user: bytes) -> None:
    context.strip_headers(_STRIPPED_HEADERS)
    context.add_header_lines(b"%b: %b\r\n" % (REMOTE_USER_HEADER, user))
