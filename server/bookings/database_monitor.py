"""Opens the database, checks its health, and revalidates the cache.

Several times a second, the monitor reads the versions of the cached bookings. This refreshes unchanged
entries and doubles as a health check. On PostgreSQL, notifications also invalidate changed entries
immediately, but correctness does not depend on them.
"""

import asyncio
import json
import time
from contextlib import suppress
from enum import Enum

import asyncpg

from server.background import BackgroundTask
from server.bookings.cache import VersionedCache
from server.bookings.database import BookingDatabase
from server.bookings.errors import DatabaseUnavailableError
from server.bookings.migration import migrate
from server.bookings.postgresql_url import build_driver_arguments
from server.bookings.queries import BookingQueries, VersionedBooking
from server.bookings.settings import BookingSettings
from server.bookings.tracing import write_log_line
from server.bookings.transactions import NOTIFY_CHANNEL
from server.log_codes import LogCode

POLL_INTERVAL_SECONDS = 0.25
"""Interval between the queries that read the current versions of the cached bookings."""

PROBE_TIMEOUT_SECONDS = 0.7
"""The database is considered unavailable if the periodic query for booking versions takes longer than this.
"""

RECONNECT_DELAY_SECONDS = 1.0
"""Delay before reopening a lost connection for PostgreSQL notifications."""


class DatabaseHealth(Enum):
    """The state of the database as seen by this node."""

    OPENING = "the tables are being prepared"
    READY = "ready"
    AWAY = "the database cannot be reached"


class DatabaseMonitor:
    """Polls the database to learn whether it is reachable and which cached bookings have changed."""

    def __init__(
        self,
        settings: BookingSettings,
        database: BookingDatabase,
        store: BookingQueries,
        cache: VersionedCache[VersionedBooking],
    ) -> None:
        self._settings = settings
        self._database = database
        self._store = store
        self._cache = cache
        self._tasks = [BackgroundTask(self._poll, "database monitor")]
        if database.is_postgresql:
            self._tasks.append(BackgroundTask(self._listen, "notifications"))
        self.health = DatabaseHealth.OPENING
        self.reason = ""

    @property
    def is_ready(self) -> bool:
        """Whether the latest database health check succeeded, so that the node can serve requests."""
        return self.health is DatabaseHealth.READY

    def start(self) -> None:
        for task in self._tasks:
            task.start()

    async def stop(self) -> None:
        for task in self._tasks:
            await task.stop()

    def _set_health(self, health: DatabaseHealth, reason: str = "", detail: str = "") -> None:
        """Record the state, and log it if it has changed, or if the opening fails for a new reason."""
        if health is not self.health or (health is DatabaseHealth.OPENING and reason != self.reason):
            event = {
                "event": "database",
                "code": LogCode.DATABASE_STATE_CHANGED,
                "state": health.name.lower(),
                "reason": reason,
                "detail": detail,
            }
            write_log_line(json.dumps({name: value for name, value in event.items() if value}))
        self.health, self.reason = health, reason

    async def _poll(self) -> None:
        while self.health is DatabaseHealth.OPENING:
            try:
                self._database.open()
                await self._database.write(migrate, timeout=30.0)
                break  # The node becomes ready after the first probe has opened its connection.
            except DatabaseUnavailableError as error:
                self._set_health(DatabaseHealth.OPENING, error.reason, error.detail)
                await asyncio.sleep(POLL_INTERVAL_SECONDS)
        while True:
            requested_at = time.monotonic()
            try:
                self._cache.revalidate(
                    await self._store.read_versions(self._cache.cached_keys(), PROBE_TIMEOUT_SECONDS),
                    requested_at,
                )
                self._set_health(DatabaseHealth.READY)
            except DatabaseUnavailableError as error:
                self._set_health(DatabaseHealth.AWAY, error.reason, error.detail)
            except Exception:
                self._set_health(DatabaseHealth.AWAY, "the database monitor failed; see the log for details")
                raise
            await asyncio.sleep(max(0.05, POLL_INTERVAL_SECONDS - (time.monotonic() - requested_at)))

    async def _listen(self) -> None:
        while True:
            # `_poll` reports outages, so connection errors can be ignored here.
            with suppress(
                OSError,
                asyncpg.PostgresError,
                asyncpg.InterfaceError,
                asyncpg.TargetServerAttributeNotMatched,
            ):
                await self._listen_once()
            await asyncio.sleep(RECONNECT_DELAY_SECONDS)

    async def _listen_once(self) -> None:
        """Evict the cached bookings that PostgreSQL reports as changed, until the connection closes."""
        closed = asyncio.Event()
        arguments = build_driver_arguments(self._settings.url) | {"timeout": self._settings.request_timeout}
        connection = await asyncpg.connect(**arguments)
        try:
            connection.add_termination_listener(lambda _: closed.set())
            await connection.add_listener(NOTIFY_CHANNEL, lambda *message: self._cache.invalidate(message[3]))
            await closed.wait()
        finally:
            connection.terminate()
