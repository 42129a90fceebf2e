"""The web pages of the sample services, behind a real load balancer."""

import asyncio
import os
import re
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.support.browser.pages import (
    check_layout_and_accessibility,
    find_accessibility_violations,
    new_context,
)
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually
from tests.support.harness import request as get

pytestmark = pytest.mark.asyncio(loop_scope="session")

HOSTNAMES = {"Server-1", "Server-2", "Server-3"}
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
"""`python` means the program that runs the tests, as in `make run`."""


@pytest.fixture(scope="module")
def likes(chromium: str) -> Iterator[str]:
    """The URL of the `likes` page. The tests share the service, so each uses its own topics."""
    with LoadBalancer("--config", "server/likes/fleet.toml", env={"PATH": PATH}) as lb:
        yield f"http://127.0.0.1:{lb.port}/page"


@pytest.fixture
def ratings() -> Iterator[str]:
    """Address of the page of `ratings`."""
    with LoadBalancer("--config", "server/ratings/fleet.toml", env={"PATH": PATH}) as lb:
        yield f"http://127.0.0.1:{lb.port}/page"


@pytest.fixture
def bookings(tmp_path: Path) -> Iterator[str]:
    """Address of the page of `bookings`, whose database is in the folder of the test."""
    database = f"--env=DATABASE_URL=sqlite:///{tmp_path}/bookings.sqlite3"
    with LoadBalancer(
        "--command", "python -m server bookings", database, replicas=1, env={"PATH": PATH}
    ) as lb:
        yield f"http://127.0.0.1:{lb.port}/page"


@pytest.mark.wording
async def test_expired_hold_frees_seat(bookings: str, page: Page, tmp_path: Path) -> None:
    await page.goto(bookings)
    await page.get_by_label("Title").fill("Room 101")
    await page.get_by_label("Seats").fill("2")
    await page.get_by_role("button", name="New offer").click()
    offer, own_bookings = page.locator("#offers tr"), page.locator("#bookings tr")
    await expect(offer).to_contain_text("2 of 2")
    await page.get_by_role("button", name="1 seat").click()
    await expect(offer).to_contain_text("1 of 2")
    await expect(own_bookings.first).to_contain_text(re.compile(r"held for 1[45]:\d\d"))
    await page.get_by_role("button", name="Confirm").click()
    await expect(own_bookings.first).to_contain_text("confirmed")
    await page.get_by_role("button", name="1 seat").click()
    await expect(offer).to_contain_text("sold out")
    await check_layout_and_accessibility(page)
    with closing(
        sqlite3.connect(tmp_path / "bookings.sqlite3", WAIT_TIMEOUT, isolation_level=None)
    ) as database:
        database.execute("UPDATE bookings SET expires_at = booked_at WHERE state = 'held'")
    await expect(offer).to_contain_text("1 of 2")
    await expect(own_bookings.first).to_contain_text("expired")
    await page.get_by_role("button", name="Cancel").click()
    await expect(offer).to_contain_text("2 of 2")


async def test_offline_replica_is_invisible_to_clients(likes: str, page: Page) -> None:
    await page.goto(likes)
    status = page.get_by_label("Status of Server-2")
    await status.select_option("offline")
    await expect(status).to_have_value("offline")
    port = int(likes.split(":")[2].partition("/")[0])

    def notices() -> bool:
        """Whether the load balancer knows it, by a heartbeat. The page repeats what is refused before."""
        rows = get(port, "GET", "/lb/replicas").json["message"]["replicas"]
        return any(row["hostname"] == "Server-2" and row["load"] == "draining" for row in rows)

    await asyncio.to_thread(eventually, notices, "Server-2 is out of rotation")
    for number in range(1, 6):
        await page.get_by_role("button", name="Like", exact=True).click()
        await expect(page.locator("#count")).to_have_text(str(number))
        await expect(page.locator("#said")).to_have_text(re.compile(r"Server-[13]\b"))
    await status.select_option("active")
    await expect(status).to_have_value("active")
    await expect(page.locator("#topics a", has_text="cats")).to_have_count(1)
    await check_layout_and_accessibility(page)


@pytest.mark.wording
async def test_likes_update_on_two_pages(likes: str, page: Page, browser: Browser) -> None:
    context = await new_context(browser)
    other = await context.new_page()
    for tab in (page, other):
        await tab.goto(f"{likes}#birds")
        await expect(tab.locator("#count")).to_have_text("0")
        await expect(tab.locator("#greeting")).to_have_text(re.compile(r"Hello\. This is .+ Let's go!"))
    await page.get_by_role("button", name="Like", exact=True).click()
    for tab in (page, other):
        await expect(tab.locator("#count")).to_have_text("1")
    await expect(page.locator("#said")).to_have_text(re.compile(r"Server-[123]\b"))
    await other.get_by_role("button", name="Like 20 times").click()
    for tab in (page, other):
        await expect(tab.locator("#count")).to_have_text("21")
    await page.get_by_role("button", name="Take it back").click()
    for tab in (page, other):
        await expect(tab.locator("#count")).to_have_text("20")
    # The list of a page that is at another topic moves, too.
    await other.get_by_label("Topic").fill("dogs")
    await other.get_by_role("button", name="Show").click()
    await expect(other.locator("#topic")).to_have_text("dogs")
    await expect(other.locator("#topics tr").first).to_have_text(re.compile(r"birds\s*20"))
    assert await find_accessibility_violations(other) == []
    await context.close()


@pytest.mark.wording
async def test_ratings_show_responding_replica(ratings: str, page: Page) -> None:
    await page.goto(ratings)
    first = page.locator("#log tr").first
    await expect(first).to_contain_text("nobody has rated it")
    answered = set()
    for film in range(1, 13):
        await page.get_by_label("Film").fill(str(film))
        await page.get_by_label("Rating").select_option("4.5")
        await page.get_by_role("button", name="Change").click()
        await expect(first.locator("td").nth(0)).to_have_text(f"PUT /ratings/1/{film}")
        await expect(first.locator("td").nth(1)).to_have_text(f"201 1 gives {film} 4.5")
        name = await first.locator("td").nth(2).inner_text()
        answered.add(name)
        await expect(first.locator("td").nth(3)).to_have_text(
            re.compile(r"^Server-[123]: \d+(, Server-[123]: \d+)*$")
        )
        if len(answered) > 1:
            break
    assert len(answered) > 1
    assert answered <= HOSTNAMES
    await page.get_by_role("button", name="All of the user").click()
    await expect(first).to_contain_text(f"{film}: 4.5")
    await page.get_by_role("button", name="Average of the film").click()
    await expect(first).to_contain_text("4.5 of 1")
    assert await find_accessibility_violations(page) == []
