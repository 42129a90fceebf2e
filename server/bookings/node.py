"""Creates, starts and stops the components of a `bookings` replica, and reports their statistics."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from sqlalchemy import Connection, delete

from server.background import BackgroundTask
from server.bookings.cache import VersionedCache
from server.bookings.cache_journal import CacheJournal
from server.bookings.database import BookingDatabase
from server.bookings.database_monitor import DatabaseMonitor
from server.bookings.errors import DatabaseUnavailableError
from server.bookings.holds import HoldExpirer
from server.bookings.outbox import (
    ConfirmationOutbox,
    HttpMessageSender,
    OutboxDispatcher,
    generate_lease_owner,
)
from server.bookings.queries import BookingQueries, VersionedBooking
from server.bookings.retry_schedule import DeliveryRetryPolicy, DeliveryState
from server.bookings.schema import DatabaseNow, idempotency_keys, outbox
from server.bookings.settings import BookingSettings
from server.bookings.tracing import write_log_line
from server.bookings.transactions import BookingTransactions
from server.log_codes import LogCode

CLEANUP_INTERVAL_SECONDS = 30.0
"""Interval between cleanups, which expire holds and delete old idempotency keys and delivered messages."""

MAX_OFFERS_PER_CLEANUP = 100


class BookingNode:
    """One replica of the `bookings` service, identified by `name`."""

    def __init__(self, settings: BookingSettings, name: str) -> None:
        self.settings = settings
        self.name = name
        self.database = BookingDatabase(settings, name)
        self._holds = HoldExpirer(self.database)
        self.store = BookingQueries(self.database, self._holds)
        self.transactions = BookingTransactions(self.database, settings.hold_seconds)
        self.journal = CacheJournal()
        self.cache: VersionedCache[VersionedBooking] = VersionedCache(
            settings.cache_entries, settings.cache_seconds, on_event=self.journal.record_cache_event
        )
        self.monitor = DatabaseMonitor(settings, self.database, self.store, self.cache)
        schedule = DeliveryRetryPolicy(
            max_attempts=settings.confirmation_tries,
            initial_backoff=settings.confirmation_delay,
            lease=settings.confirmation_timeout + 2 * settings.request_timeout,
        )
        self.outbox = ConfirmationOutbox(self.database, schedule, generate_lease_owner(name))
        self._sender = HttpMessageSender(settings)
        self.dispatcher = OutboxDispatcher(
            self.store,
            self.outbox,
            self._sender.send,
            settings.confirmation_workers,
            lambda: self.monitor.is_ready,
        )
        self._cleanup_task = BackgroundTask(self._run_cleanup, "cleanup")
        self._response_counts = Counter[int]()

    async def start(self) -> None:
        """Start the database monitor, confirmation delivery and periodic cleanup in the background."""
        self.monitor.start()
        self.dispatcher.start()
        self._cleanup_task.start()

    async def stop(self) -> None:
        """Stop the background tasks, and close the HTTP and database connections."""
        await self._cleanup_task.stop()
        await self.dispatcher.stop()
        await self.monitor.stop()
        await self._sender.close()
        await self.database.close()

    def count_response(self, status: int) -> None:
        self._response_counts[status] += 1

    async def _run_cleanup(self) -> None:
        while True:
            await asyncio.sleep(CLEANUP_INTERVAL_SECONDS)
            if not self.monitor.is_ready:
                continue
            try:
                await self._holds.expire_batch(MAX_OFFERS_PER_CLEANUP)
                await self.database.write(self._delete_old_rows)
            except DatabaseUnavailableError as error:
                write_log_line(
                    json.dumps(
                        {
                            "event": "cleanup deferred",
                            "code": LogCode.CLEANUP_DEFERRED,
                            "reason": error.reason,
                        }
                    )
                )

    def _delete_old_rows(self, connection: Connection) -> None:
        cutoff = DatabaseNow() - int(self.settings.keys_kept * 1000)
        connection.execute(delete(idempotency_keys).where(idempotency_keys.c.made_at < cutoff))
        statement = delete(outbox).where(
            outbox.c.state == DeliveryState.DELIVERED.value, outbox.c.due_at < cutoff
        )
        connection.execute(statement)

    # Statistics

    async def collect_stats(self) -> dict[str, Any]:
        """Return this node's cache, response and delivery counters, and the shared outbox's counts.

        The cache hit ratio is None before the first lookup.
        """
        ratio = self.cache.hit_ratio
        return {
            "node": self.name,
            "cache": {
                "entries": len(self.cache),
                "hits": self.cache.hits,
                "misses": self.cache.misses,
                "ratio": None if ratio is None else round(ratio, 4),
            },
            "answers": {str(status): count for status, count in sorted(self._response_counts.items())},
            "tries": self.dispatcher.outcomes,
            "outbox": await self.store.count_messages(),
        }

    def describe_cache(self, booking_id: str) -> dict[str, Any]:
        """Return this node's copy of a booking and the booking's latest events, without a database query."""
        copy = None
        if entry := self.cache.peek(booking_id, time.monotonic()):
            version, is_expired = entry
            copy = {"version": version, "is_expired": is_expired}

        events = [asdict(event) for event in self.journal.list_events(booking_id)]
        return {"node": self.name, "copy": copy, "events": events}

    async def render_metrics(self) -> bytes:
        """Render the Prometheus metrics. Outbox counts are omitted while the database is unavailable."""
        try:
            message_counts = await self.store.count_messages()
        except DatabaseUnavailableError:
            message_counts = {}
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_StaticCollector(list(self._build_metrics(message_counts))))
        return generate_latest(registry)

    def _build_metrics(self, message_counts: dict[str, int]) -> Iterator[Metric]:
        """Yield the Prometheus metric families. The cache hit ratio has no sample before the first lookup."""
        ratio = {} if self.cache.hit_ratio is None else {"": self.cache.hit_ratio}
        lookups = {"hit": self.cache.hits, "miss": self.cache.misses}
        states = (
            {state.value: message_counts.get(state.value, 0) for state in DeliveryState}
            if message_counts
            else {}
        )
        for kind, name, text, label, values in (
            (CounterMetricFamily, "cache_lookups", "Cache lookups by result.", "result", lookups),
            (GaugeMetricFamily, "cache_hit_ratio", "Fraction of cache lookups that were hits.", "", ratio),
            (
                CounterMetricFamily,
                "answers",
                "Responses by status code.",
                "status",
                dict(sorted(self._response_counts.items())),
            ),
            (
                CounterMetricFamily,
                "confirmation_tries",
                "Confirmation delivery attempts by outcome.",
                "outcome",
                self.dispatcher.outcomes,
            ),
            (GaugeMetricFamily, "outbox_messages", "Messages by state.", "state", states),
            (
                GaugeMetricFamily,
                "ready",
                "Whether the database is available.",
                "",
                {"": int(self.monitor.is_ready)},
            ),
        ):
            metric = kind(f"bookings_{name}", text, labels=[label] if label else [])
            for value, count in values.items():
                metric.add_metric([str(value)] if label else [], count)
            yield metric


class _StaticCollector:
    """A Prometheus collector that returns precomputed metrics."""

    def __init__(self, metrics: list[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> list[Metric]:
        return self._metrics
