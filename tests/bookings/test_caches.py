"""The caches of several nodes: hits, and reads that are at most one second stale."""

import time
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.bookings.nodes import run_nodes
from tests.support.harness import wait_until


async def test_write_on_other_node_is_visible_within_one_second(database_url: str) -> None:
    async with run_nodes(database_url, 2) as (writer, reader):
        await writer.put_offer(5)
        path = f"/bookings/{await writer.create_booking()}"
        await reader.get_cache_hit(path)
        for status in ("paid", "refunded", "failed"):
            written = await writer.call("PATCH", path, {"payment_status": status})
            assert written.status == 200
            answered = time.monotonic()

            async def seen(status: str = status, answered: float = answered) -> Any:
                requested_at = time.monotonic()
                booking = (await reader.call("GET", path)).message
                if booking["payment_status"] == status:
                    return booking
                assert requested_at - answered < 1.0, "a read that began later shows the write"
                return None

            assert (await wait_until(seen))["version"] == written.message["version"]


async def test_each_node_reports_its_own_copy_and_events(database_url: str) -> None:
    async with run_nodes(database_url, 2) as (writer, reader):
        await writer.put_offer(5)
        booking, other = await writer.create_booking(), await writer.create_booking()
        await reader.call("GET", f"/bookings/{booking}")
        await reader.call("GET", f"/bookings/{other}")

        async def report(client: Any) -> Any:
            return (await client.call("GET", f"/caches/7?booking={booking}")).message

        assert (await report(reader))["copy"] == {"version": 1, "is_expired": False}
        assert await report(writer) == {"node": "Server-1", "copy": None, "events": []}

        async def is_dropped() -> bool:
            return (await report(reader))["copy"] is None

        await writer.call("POST", f"/bookings/{booking}/confirm")
        await wait_until(is_dropped)

        events = [*(await report(reader))["events"], *(await report(writer))["events"]]
        events.sort(key=lambda event: event["time"])
        assert [(event["kind"], event["version"]) for event in events] == [
            ("miss", None),
            ("written", 2),
            ("invalidated", 1),
        ]

        # A report is neither a lookup nor a client's request.
        stats = (await reader.call("GET", "/stats")).message
        assert (stats["cache"]["misses"], stats["answers"]) == (2, {"200": 2})


async def test_revalidation_keeps_entries_cached(sqlite: str, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    for module in ("app", "database_monitor"):
        monkeypatch.setattr(f"server.bookings.{module}.time", SimpleNamespace(monotonic=lambda: now))
    async with run_nodes(sqlite) as (client,):
        await client.put_offer(99)
        paths = [f"/bookings/{await client.create_booking()}" for _ in range(20)]
        cache_results: list[str] = []

        async def all_hit() -> bool:
            cache_results.extend([(await client.call("GET", path)).headers["x-cache"] for path in paths])
            return cache_results[-20:] == ["hit"] * 20

        assert not await all_hit()

        now = 1.2  # The entries are no longer fresh, unless the node checks their versions.

        async def versions_are_checked() -> bool:
            return all(entry.checked_at == now for entry in client.node.cache._entries.values())

        await wait_until(versions_are_checked)
        assert await all_hit()
        hits, misses = cache_results.count("hit"), cache_results.count("miss")
        stats = (await client.call("GET", "/stats")).message["cache"]
        ratio = round(hits / (hits + misses), 4)
        assert stats == {"entries": 20, "hits": hits, "misses": misses, "ratio": ratio}
        metrics = (await client.call("GET", "/metrics")).body.decode()
        assert f"bookings_cache_hit_ratio {hits / (hits + misses)}\n" in metrics


async def test_hit_ratio_is_null_without_reads(sqlite: str) -> None:
    async with run_nodes(sqlite) as (client,):
        assert (await client.call("GET", "/stats")).message["cache"]["ratio"] is None
        assert "\nbookings_cache_hit_ratio " not in (await client.call("GET", "/metrics")).body.decode()
