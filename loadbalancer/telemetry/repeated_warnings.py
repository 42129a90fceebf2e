"""Counts a warning that keeps repeating, instead of logging each one.

In an outage, every request fails with the same words. Hundreds of those lines would bury the one that names
the cause.
"""

import asyncio
import re
from contextvars import Context
from dataclasses import dataclass
from weakref import WeakKeyDictionary

import structlog
from structlog.typing import EventDict

from loadbalancer.api.log_codes import LogCode

MAX_LOGGED_REPEATS = 5
PERIOD_SECONDS = 30.0
"""Further repeats within a period are counted, and so are all those of the following periods, until one
passes without any.
"""

_INCIDENTAL_FIELDS = frozenset({"address", "addresses", "id", "method", "request_id", "target"})
"""The fields in which two reports of one problem differ."""

_INCIDENTAL_NUMBER = re.compile(r"(?<=[ :(])\d+(?:\.\d+)?(?!\.?\d)")
"""Matches a port, a duration or a count in a reason. The digits of `Server-2` or `10.0.0.2` are a name."""

_EXEMPT_CODES = frozenset({LogCode.ADMIN_TOKEN_REJECTED, LogCode.PASSWORD_REJECTED, LogCode.REPLICA_DOWN})
"""These have limits of their own. Tools such as fail2ban count the lines about credentials."""

_Key = tuple[tuple[str, str], ...]

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Repeats:
    """The repeats of one warning in its current period."""

    started_at: float
    allowance: int
    """How many more may be logged."""
    count: int = 0
    latest: EventDict | None = None


class RepeatedWarningFilter:
    """A structlog processor. It logs the count with the fields of the latest repeat, `more` and `seconds`."""

    def __init__(self) -> None:
        # A period ends by a timer, so it belongs to an event loop.
        self._repeats: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[_Key, _Repeats]] = (
            WeakKeyDictionary()
        )

    def __call__(self, logger: object, method: str, record: EventDict) -> EventDict:
        """Return the record, or raise `DropEvent` if it is only counted."""
        code = record.get("code")
        is_countable = method == "warning" and code not in _EXEMPT_CODES and "more" not in record
        if not is_countable and code != LogCode.STOPPING:
            return record

        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return record
        known = self._repeats.setdefault(loop, {})

        if not is_countable:  # The process may end before the periods do.
            for repeats in known.values():
                _log_count(repeats, loop.time())
            return record

        key = _make_key(record)
        if key not in known:
            self._start_period(key, MAX_LOGGED_REPEATS)

        repeats = known[key]
        if repeats.allowance:
            repeats.allowance -= 1
            return record

        repeats.count += 1
        repeats.latest = record
        raise structlog.DropEvent

    def _start_period(self, key: _Key, allowance: int) -> None:
        loop = asyncio.get_running_loop()
        self._repeats[loop][key] = _Repeats(loop.time(), allowance)
        loop.call_later(PERIOD_SECONDS, self._end_period, key, context=Context())

    def _end_period(self, key: _Key) -> None:
        loop = asyncio.get_running_loop()
        repeats = self._repeats[loop].pop(key)
        if repeats.count:
            _log_count(repeats, loop.time())
            self._start_period(key, allowance=0)


def _make_key(record: EventDict) -> _Key:
    fields = {name: str(value) for name, value in record.items() if name not in _INCIDENTAL_FIELDS}
    fields["reason"] = _INCIDENTAL_NUMBER.sub("", fields.get("reason", ""))
    return tuple(fields.items())


def _log_count(repeats: _Repeats, now: float) -> None:
    if repeats.count and repeats.latest is not None:
        count, repeats.count = repeats.count, 0
        fields = {**repeats.latest, "more": count, "seconds": round(now - repeats.started_at, 1)}
        log.warning(code=fields.pop("code", None), **fields)
