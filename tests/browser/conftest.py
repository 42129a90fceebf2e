"""Fixtures for tests in a real headless Chromium, driven by Playwright.

Chromium comes from the system (`apt-get install chromium-headless-shell`); without it, these tests are
skipped. The tests share one browser and one page, which is reset after each test. The browser runs on the
session's event loop, so every module sets `pytestmark = pytest.mark.asyncio(loop_scope="session")`.

Locate elements by id, role or data attribute, and assert values rather than sentences.
"""

import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator
from importlib.resources import files
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, BrowserContext, Page, async_playwright, expect

from analysis.harness.chromium import CHROMIUM_ARGUMENTS, TOLERANT_HEARTBEATS, find_chromium
from tests.browser import stable_network
from tests.harness import WAIT_TIMEOUT

PAGE_TIMEOUT_MS = 3 * WAIT_TIMEOUT * 1000
"""The timeout for page operations, in milliseconds. It is long because a page takes seconds of CPU time, and
the browsers of all pytest workers run at once."""
expect.set_options(timeout=PAGE_TIMEOUT_MS)

WAIT_FOR_RENDERING = """async () => {
  await new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)));
  const transitions = document.getAnimations().filter((animation) => animation instanceof CSSTransition);
  await Promise.allSettled(transitions.map((transition) => transition.finished));
}"""
"""A new color scheme takes effect with the next frame. Until then, the colors of both schemes are mixed."""


@pytest.fixture(scope="session")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Path of a script that starts the browser so that containers which come and go do not disturb it."""
    executable = find_chromium()
    if executable is None:
        pytest.skip("Chromium is not installed")
    script = tmp_path_factory.mktemp("chromium") / "chromium"
    command = shlex.join([sys.executable, stable_network.__file__, executable])
    script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    script.chmod(0o755)
    return str(script)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser(chromium: str) -> AsyncIterator[Browser]:
    async with async_playwright() as playwright:
        running = await playwright.chromium.launch(executable_path=chromium, args=CHROMIUM_ARGUMENTS)
        yield running
        await running.close()


async def new_context(browser: Browser, **options: Any) -> BrowserContext:
    """Open an isolated browser context that uses the default page timeout."""
    context = await browser.new_context(**options)
    context.set_default_timeout(PAGE_TIMEOUT_MS)
    return context


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_page(browser: Browser) -> AsyncIterator[tuple[Page, list[str]]]:
    """The shared page and its console errors. A new page per test would cost a second of CPU time."""
    context = await new_context(browser, accept_downloads=True)
    page = await context.new_page()
    errors: list[str] = []
    page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    page.on("pageerror", lambda error: errors.append(str(error)))
    yield page, errors
    await context.close()


@pytest_asyncio.fixture(loop_scope="session")
async def page(shared_page: tuple[Page, list[str]]) -> AsyncIterator[Page]:
    """A blank 1280x800 page without stored state. The test fails if the page logs an error."""
    page, errors = shared_page
    await page.set_viewport_size({"width": 1280, "height": 800})
    await page.emulate_media(color_scheme="light")
    yield page
    if page.url != "about:blank":
        await page.evaluate("localStorage.clear()")
        await page.goto("about:blank")
    await page.context.clear_cookies()
    complaints = [*errors]
    errors.clear()
    assert complaints == []


@pytest.fixture
def complaints(shared_page: tuple[Page, list[str]]) -> list[str]:
    """Errors that the page writes to the console or does not catch. A test that expects some clears them."""
    return shared_page[1]


def in_order(*values: object) -> re.Pattern[str]:
    """Return a pattern for a text that contains these whole values in order, whatever the words between."""
    return re.compile(".*".join(rf"(?<!\d){re.escape(str(value))}(?!\d)" for value in values), re.DOTALL)


async def check_layout_and_accessibility(page: Page) -> None:
    """Check the layout and accessibility on small and large screens, in dark and light mode."""
    for width, scheme in ((360, "dark"), (2560, "dark"), (1280, "light")):
        await page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
        await page.set_viewport_size({"width": width, "height": 800})
        assert await page.evaluate("document.documentElement.scrollWidth") <= width
        if width == 360:
            assert await find_accessibility_violations(page) == []
    assert await find_accessibility_violations(page, "color-contrast") == [], "in light mode"


async def find_accessibility_violations(page: Page, *rules: str) -> list[str]:
    """Return the axe-core rules that the page violates, each with its first offending element.

    Args:
        page: The page.
        rules: The rules to check; none: all.
    """
    # Not by a script element: the page's Content-Security-Policy would refuse it.
    if not await page.evaluate("'axe' in window"):
        await page.evaluate((files("axe_playwright_python") / "axe.min.js").read_text())
    await page.evaluate(WAIT_FOR_RENDERING)
    options = {"resultTypes": ["violations"], **({"runOnly": [*rules]} if rules else {})}
    report = await page.evaluate("(options) => axe.run(document, options)", options)
    return [
        f"{violation['id']}: {violation['help']}: {violation['nodes'][0]['html']}"
        for violation in report["violations"]
    ]
