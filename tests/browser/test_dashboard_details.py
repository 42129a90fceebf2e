"""Dashboard details: dialogs, replica logs, failed requests and appearance."""

import asyncio
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from analysis.harness.chromium import TOLERANT_HEARTBEATS
from loadbalancer.api.log_codes import LogCode
from tests.support.browser.dashboard import action_button, open_dashboard, replica_row
from tests.support.browser.pages import (
    check_layout_and_accessibility,
    find_accessibility_violations,
    in_order,
)
from tests.support.harness import PYTHON, LoadBalancer, eventually, quote_path, replica_command

pytestmark = pytest.mark.asyncio(loop_scope="session")

LONG_HOSTNAME = "payment-gateway-production-primary-of-the-second-region"

SKIP_SIX_MINUTES = "() => { const now = Date.now; Date.now = () => now() + 360_000; }"

LONG_LINE = "out of words " * 40
DISGUISED_LINE = "\x1b[31mstill\x1b[0m \u202ehere\r100%"
LOGGING_REPLICA = f"""sh -c 'echo begun; trap "echo {DISGUISED_LINE}" USR1
trap "echo {LONG_LINE}; exit 1" TERM
{replica_command("odd")} & while :; do wait; done'"""
"""A replica that writes a line at its start and at SIGUSR1, and that fails with a long line at SIGTERM."""


@pytest.fixture(scope="module")
def lb(chromium: str) -> Iterator[LoadBalancer]:
    options = (
        "--command",
        LOGGING_REPLICA,
        "--eject-after",
        "0",
        "--stop-timeout",
        "1",
        *TOLERANT_HEARTBEATS,
    )
    with LoadBalancer(*options, replicas=2) as running:
        assert running.call("POST", "/add", {"n": 1, "hostnames": [LONG_HOSTNAME]}).status == 200
        yield running


@pytest.mark.sampled
@pytest.mark.parametrize(("action", "typed"), [("add", "2"), ("remove", "2"), ("pause", "7")])
async def test_confirm_button_shows_typed_number(
    page: Page, lb: LoadBalancer, action: str, typed: str
) -> None:
    await open_dashboard(page, lb)
    await action_button(page, action).click()
    dialog = page.get_by_role("dialog")
    await page.keyboard.type(typed)
    await expect(dialog.locator("button[type=submit]")).to_have_text(in_order(typed))
    if action == "add":
        await dialog.locator("[name=hostnames]").fill("a, b, c")
        await expect(dialog.locator("button[type=submit]")).to_have_text(in_order(3))
        await dialog.locator("[name=n]").click()
        await page.keyboard.type("5")
        await expect(dialog.locator("button[type=submit]")).to_have_text(in_order(5))
    await page.keyboard.press("Escape")


async def test_streams_replica_logs(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    await replica_row(page, "Server-1").locator("[data-act=output]").click()
    lines = page.get_by_role("log", name="Server-1")
    await expect(lines).to_have_text("begun\n")
    assert await find_accessibility_violations(page) == []
    os.kill(await asyncio.to_thread(lb.pid, "Server-1"), signal.SIGUSR1)
    await expect(lines).to_have_text("begun\nstill here\n100%\n")
    await page.get_by_role("dialog").get_by_role("button").click()
    await expect(page.get_by_role("dialog")).to_be_hidden()


@pytest.mark.wording
async def test_shows_status_counts_and_failed_requests(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    for _ in range(3):
        await asyncio.to_thread(lb.call, "GET", "/garbage?token=1")
    failed = page.locator("#failures li")
    await expect(failed).to_have_text([re.compile(r"502 GET /garbage \S+, .* 2 more")])
    await expect(page.locator("[data-class='5']")).to_have_attribute("title", in_order(3))
    await expect(page.locator("#failure-count")).to_have_text("3")

    await page.evaluate(SKIP_SIX_MINUTES)
    await expect(page.locator(".failures")).to_be_hidden()


async def test_long_names_and_reasons_fit_the_row(page: Page, lb: LoadBalancer) -> None:
    mark = lb.mark()
    os.kill(await asyncio.to_thread(lb.pid, "Server-2"), signal.SIGTERM)
    await asyncio.to_thread(lb.wait_for, LogCode.REPLICA_UP, after=mark, replica="Server-2")
    await page.set_viewport_size({"width": 1024, "height": 800})
    await open_dashboard(page, lb)
    await expect(replica_row(page, "Server-2").locator("td.reason")).to_contain_text("out of words")
    for hostname in ("Server-2", LONG_HOSTNAME):
        cell = replica_row(page, hostname).locator("th")
        whole, high = await cell.evaluate("cell => [cell.scrollWidth <= cell.clientWidth, cell.offsetHeight]")
        assert (whole, high < 80) == (True, True), hostname

    await page.evaluate(SKIP_SIX_MINUTES)
    await expect(replica_row(page, "Server-2").locator("td.reason")).to_be_empty()


async def test_ten_replicas_are_distinct_and_a_crash_is_accessible(page: Page, tmp_path: Path) -> None:
    # While this file exists, no replacement starts, so the page keeps showing the crash.
    blocker = tmp_path / "blocker"
    command = (
        f"sh -c 'while [ -e {quote_path(blocker)} ]; do sleep 0.1; done; exec {replica_command('plain')}'"
    )

    with LoadBalancer(
        "--command", command, "--start-timeout", "300", *TOLERANT_HEARTBEATS, replicas=10
    ) as lb:
        await open_dashboard(page, lb)
        chips = page.locator("#rows .chip")
        await expect(chips).to_have_count(10)
        colors = await chips.evaluate_all("all => all.map((one) => getComputedStyle(one).backgroundColor)")
        assert len(set(colors)) == 10
        await check_layout_and_accessibility(page)

        blocker.touch()
        os.kill(await asyncio.to_thread(lb.pid, "Server-2"), signal.SIGKILL)
        await expect(page.locator("#verdict")).to_have_attribute("data-level", "warn")
        await expect(page.locator("#ring-changes")).to_contain_text("Server-2")
        await check_layout_and_accessibility(page)
        await page.goto("about:blank")


async def test_rollback_is_not_shown_as_success(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    fails = f"{PYTHON} -c 'raise SystemExit(3)'"
    assert lb.call("POST", "/lb/deploy", {"command": fails, "bake": 0}).status == 202
    state = page.locator("#deployment-list .badge").first
    await expect(state).to_have_attribute("data-level", "warn")
    await expect(page.locator("#deployment-list .trouble")).to_contain_text(in_order(3))
    background = "element => getComputedStyle(element).backgroundColor"
    up = replica_row(page, "Server-1").locator(".badge[data-state=up]")
    assert await state.evaluate(background) != await up.evaluate(background)
    eventually(lambda: len(lb.members()) == 3, "all replicas are there")


@pytest.mark.wording
async def test_row_counts_abandoned_requests(page: Page) -> None:
    with LoadBalancer("--command", replica_command("odd"), *TOLERANT_HEARTBEATS, replicas=1) as lb:
        await open_dashboard(page, lb)
        row = replica_row(page, "Server-1")
        _, writer = await asyncio.open_connection("127.0.0.1", lb.port)
        writer.write(b"GET /slow?seconds=60 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await expect(row.locator("td.inFlight")).to_have_text("1")
        writer.close()

        await expect(row.locator("td.reason")).to_contain_text("abandoned")
        await page.goto("about:blank")
