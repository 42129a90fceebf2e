"""Fixtures for tests in a real headless Chromium, driven by Playwright.

Chromium comes from the system (`apt-get install chromium-headless-shell`); without it, these tests are
skipped. The tests share one browser and one page, which is reset after each test. The browser runs on the
session's event loop, so every module sets `pytestmark = pytest.mark.asyncio(loop_scope="session")`.

Locate elements by id, role or data attribute, and assert values rather than sentences.
"""

import shlex
import sys
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright, expect

from analysis.harness.chromium import CHROMIUM_ARGUMENTS, find_chromium
from tests.support.browser import stable_network
from tests.support.browser.pages import PAGE_TIMEOUT_MS, new_context

expect.set_options(timeout=PAGE_TIMEOUT_MS)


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
