"""A site in a real Chromium, which discovers HTTP/3 through Alt-Svc, with UDP open and with UDP blocked."""

import asyncio
import os
import re
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio
from playwright.async_api import Browser, BrowserContext, Page, expect

from analysis.harness.chromium import CHROMIUM_ARGUMENTS, TOLERANT_HEARTBEATS
from analysis.harness.http3_client import write_chromium_certificate
from loadbalancer.api.log_codes import LogCode
from tests.replicas.pages import SIZES, checksum
from tests.support.browser.dashboard import sign_in
from tests.support.browser.pages import PAGE_TIMEOUT_MS, check_layout_and_accessibility, new_context
from tests.support.harness import LoadBalancer, free_port, replica_command, wait_until
from tests.support.workers import get_worker_pids

pytestmark = pytest.mark.asyncio(loop_scope="session")

SCRIPT_NUMBERS = [*range(len(SIZES))]


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The path of the certificate file, which `quic_browser` writes."""
    return str(tmp_path_factory.mktemp("tls") / "certificate.pem")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def quic_browser(browser: Browser, chromium: str, certificate: str) -> AsyncIterator[Browser]:
    """A second browser that has QUIC enabled and trusts the certificate."""
    arguments = [argument for argument in CHROMIUM_ARGUMENTS if argument != "--disable-quic"]
    arguments += [write_chromium_certificate(certificate, "127.0.0.1"), "--enable-quic"]
    # Chromium accepts a custom CA for HTTP/3 only for hosts that are listed here. The port does not matter.
    arguments.append(f"--origin-to-force-quic-on=127.0.0.1:{free_port()}")
    async with await browser.browser_type.launch(executable_path=chromium, args=arguments) as running:
        yield running


@asynccontextmanager
async def open_site(
    browser: Browser, certificate: str, *options: str
) -> AsyncIterator[tuple[LoadBalancer, BrowserContext]]:
    """Start a load balancer with HTTP/3, and open a browser context for it."""
    tls = ("--tls-cert", certificate, "--tls-key", certificate, "--http3")
    with LoadBalancer(
        "--command", replica_command("pages"), *tls, *TOLERANT_HEARTBEATS, *options, replicas=1
    ) as lb:
        async with await new_context(browser, base_url=f"https://127.0.0.1:{lb.port}") as context:
            yield lb, context


async def load_page(page: Page) -> list[str]:
    """Load the page, check it, and return the protocols by which it has come."""
    await page.goto("/")
    assert await page.evaluate("ran") == SCRIPT_NUMBERS
    return list(await page.evaluate("protocols()"))


async def wait_for_http3(page: Page) -> None:
    async def has_it() -> bool:
        return await load_page(page) == ["h3"]

    await wait_until(has_it, PAGE_TIMEOUT_MS / 1000)


async def check_protocol_shares(page: Page) -> None:
    """Check that the dashboard counts requests over HTTP/3, and none over HTTP/1."""
    await page.goto("/lb/")
    await expect(page.locator("[data-version='3']")).to_have_text(re.compile(r"[1-9]\d* ?%"))
    await expect(page.locator("[data-version='1']")).to_have_text(re.compile(r"^0 ?%"))
    await check_layout_and_accessibility(page)


@pytest.mark.parametrize(("tab_count", "megabytes"), [(3, 10), pytest.param(10, 100, marks=pytest.mark.long)])
async def test_parallel_tabs_download_and_upload(
    quic_browser: Browser, certificate: str, tab_count: int, megabytes: int
) -> None:
    async with open_site(quic_browser, certificate) as (lb, context):
        tabs = [await context.new_page() for _ in range(tab_count)]
        await wait_for_http3(tabs[0])
        protocols = await asyncio.gather(*(load_page(tab) for tab in tabs))
        assert protocols == [["h3"]] * tab_count
        before = lb.peak_memory()
        assert await tabs[0].evaluate(f"roundTrip({megabytes})") == checksum(megabytes)
        assert await tabs[0].evaluate("protocols()") == ["h3"]
        assert lb.peak_memory() - before < 15


async def test_falls_back_to_http2_when_udp_is_blocked(quic_browser: Browser, certificate: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        silent.setblocking(False)
        port = str(silent.getsockname()[1])
        async with open_site(quic_browser, certificate, "--http3-port", port) as (_, context):
            page = await context.new_page()
            for _ in range(3):
                assert await load_page(page) == ["h2"]
            assert await page.evaluate("roundTrip(1)") == checksum(1)
            assert len(silent.recv(2000)) >= 1200, "it has tried"


@pytest.mark.long
async def test_worker_crash_loses_no_request(quic_browser: Browser, certificate: str) -> None:
    async with open_site(quic_browser, certificate, "--workers", "2") as (lb, context):
        lb.wait_for(LogCode.WORKERS_READY)
        page = await context.new_page()
        await wait_for_http3(page)
        await sign_in(page, lb, f"https://127.0.0.1:{lb.port}")
        await check_protocol_shares(page)
        for count, worker in enumerate(get_worker_pids(lb), start=1):  # One of them has the connection.
            await load_page(page)
            os.kill(worker, signal.SIGKILL)
            lb.wait_for(LogCode.WORKER_LOST, count)
            assert await page.evaluate("roundTrip(1)") == checksum(1)
