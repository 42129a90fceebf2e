"""Lets in who knows a password (`--basic-auth`; RFC 7617).

A check of bcrypt takes 50 ms and more, and any stranger can ask for one. So:

- A thread does it, and never the event loop.
- Credentials that were right are not checked again. Only a keyed digest of them is kept.
- A client has one check under way at a time, so it delays others by one check however much it guesses.
- An unknown user takes as long as a known one.
"""

import asyncio
import base64
import binascii
import hashlib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from weakref import WeakValueDictionary

import structlog

from loadbalancer.answers import Answer, failure
from loadbalancer.proxy.front.rule import USER, Inquiry, Names, Passage, RequestRule, client_of
from loadbalancer.proxy.head import values
from loadbalancer.service.passwords import LONGEST, matches
from loadbalancer.surroundings import new_token
from loadbalancer.telemetry.bounded_log import BoundedLog

PATIENCE = 10.0
"""Seconds for which a request waits for its check."""

AT_ONCE = 4
"""Requests that go on in one turn of the event loop after a check, for which hundreds may have waited."""

_WITHHELD = Names((b"authorization", USER))

_THREAD = ThreadPoolExecutor(1, "passwords")
"""Checks for all services, so that guessing takes one core at most."""

_OVERLOADED = failure(503, "too many passwords wait for their check: try again", (("Retry-After", "1"),))

log = structlog.get_logger("loadbalancer.proxy")


class Passwords(RequestRule):
    """Refuses all others with 401. Replicas get `Remote-User`, and no `Authorization` of any scheme.

    Args:
        users: Lines `NAME:HASH`, at least one.
        realm: The name under which browsers keep the password.
    """

    name = "basic-auth"

    def __init__(self, users: Iterable[str], realm: str) -> None:
        self._hashes = dict(line.encode().split(b":") for line in users)
        self._decoys = [*self._hashes.values()]
        challenge = ("WWW-Authenticate", f'Basic realm="{realm}", charset="UTF-8"')
        self._refusal = failure(401, "this needs the right name and password", (challenge,))
        self._key = new_token(16).encode()
        self._right: dict[bytes, bytes] = {}
        """For each user who has signed in, the digest of the password."""
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._going_on = asyncio.Semaphore(AT_ONCE)
        self._wrong = BoundedLog(partial(log.warning, service=realm), "password refused", most=10)

    def admit(self, passage: Passage) -> Answer | Inquiry | None:
        """See `RequestRule.admit`."""
        credentials = _credentials(passage.request.head)
        if credentials is None:
            return self._refusal
        if not self._was_right(*credentials):
            return partial(self._inquire, passage, *credentials)
        _let_in(passage, credentials[0])
        return None

    async def _inquire(self, passage: Passage, user: bytes, password: bytes) -> Answer | None:
        turn = self._turns.setdefault(client_of(passage.request), asyncio.Lock())
        try:
            async with asyncio.timeout(PATIENCE), turn:
                right = await asyncio.get_running_loop().run_in_executor(_THREAD, self._check, user, password)
        except TimeoutError:
            return _OVERLOADED
        if not right:
            # People type their password in place of their name, so the log has neither.
            self._wrong.tell(client=passage.request.identity.client)
            return self._refusal
        async with self._going_on:
            await asyncio.sleep(0)
        _let_in(passage, user)
        return None

    def _check(self, user: bytes, password: bytes) -> bool:
        """Whether credentials are right. This runs in the thread."""
        if self._was_right(user, password):  # The same ones were earlier in the queue.
            return True
        # Hashes may differ in their costs, so an unknown user always gets that of the same known one.
        decoy = self._decoys[int.from_bytes(self._digest(user)) % len(self._decoys)]
        right = matches(password, self._hashes.get(user, decoy)) and user in self._hashes
        if right:
            self._right[user] = self._digest(password)
        return right

    def _was_right(self, user: bytes, password: bytes) -> bool:
        return self._right.get(user) == self._digest(password)

    def _digest(self, data: bytes) -> bytes:
        return hashlib.blake2s(data, key=self._key).digest()


def _credentials(head: bytes) -> tuple[bytes, bytes] | None:
    """Return the user and the password of a request; None: it has none."""
    for given in values(head, b"authorization"):
        scheme, _, encoded = given.partition(b" ")
        if scheme.lower() == b"basic":
            try:
                user, colon, password = base64.b64decode(encoded.strip(), validate=True).partition(b":")
            except binascii.Error:
                return None
            return (user, password[:LONGEST]) if colon else None
    return None


def _let_in(passage: Passage, user: bytes) -> None:
    passage.withhold(_WITHHELD)
    passage.tell([(USER, user)])
