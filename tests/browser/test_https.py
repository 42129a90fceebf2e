"""A site over HTTPS in a real Chromium, which takes HTTP/2 there: all works as with HTTP/1.1."""

import math
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

import pytest
import pytest_asyncio
import trustme
from playwright.async_api import Browser, Error, Page

from tests.browser.conftest import STEADY, new_context
from tests.harness import LoadBalancer, replica
from tests.replicas.browsing import IMAGES

pytestmark = pytest.mark.asyncio(loop_scope="session")

SITE = ("--command", replica("browsing"), "--heartbeat-path", "/", "--connect-timeout", "15", *STEADY)
UPLOADED = 3_000_000
SHOWN = "[...document.images].filter((one) => one.complete && one.naturalWidth === 1).length"
CHANGES = 0x1 | 0x10 | 0x100
"""The groups of rtnetlink(7) that hear of interfaces and their addresses."""


REACTS_WITHIN = 5.0
"""Seconds. Chromium waits for two after a change, because another may follow."""


class Network:
    """Knows when the network of this machine changes. A container elsewhere that comes or goes is a change.

    Chromium breaks off all requests a little later, so only what fails without a change has failed.
    """

    def __init__(self, news: socket.socket) -> None:
        self._news = news
        self._changed_at = -math.inf

    def has_changed(self) -> bool:
        """Whether it has changed a short time ago."""
        while True:
            try:
                self._news.recv(1 << 16)
            except BlockingIOError:
                return time.monotonic() - self._changed_at < REACTS_WITHIN
            except OSError:  # There were more news than there is room for.
                pass
            self._changed_at = time.monotonic()


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as news:
        news.bind((0, CHANGES))
        news.setblocking(False)
        yield Network(news)


@pytest.fixture(scope="module")
def site(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Address of the site. `tests/integration/test_http2_replicas.py` has replicas with HTTP/2."""
    file = str(tmp_path_factory.mktemp("tls") / "certificate.pem")
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(file)
    with LoadBalancer(*SITE, "--tls-cert", file, "--tls-key", file, replicas=2) as lb:
        yield f"https://127.0.0.1:{lb.port}/"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def visit(browser: Browser, site: str, network: Network) -> AsyncIterator[Page]:
    """The site, as a browser shows it that trusts the certificate."""
    context = await new_context(browser, ignore_https_errors=True)
    page = await context.new_page()
    loads = True
    while loads:
        with suppress(Error):
            await page.goto(site, wait_until="load")
            if await page.evaluate(SHOWN) == IMAGES:
                break
        loads = network.has_changed()
    yield page
    await context.close()


async def check(page: Page, network: Network, expression: str, wanted: object) -> None:
    """Check the value of an expression, and again if a change of the network may have disturbed that."""
    while (found := await value(page, expression)) != wanted:
        assert network.has_changed(), found


async def value(page: Page, expression: str) -> object:
    try:
        return await page.evaluate(expression)
    except Error as error:
        return error


async def test_a_page_with_all_its_images(visit: Page) -> None:
    assert await visit.evaluate(SHOWN) == IMAGES
    protocols = "[...new Set(performance.getEntriesByType('resource').map((one) => one.nextHopProtocol))]"
    assert await visit.evaluate(protocols) == ["h2"]


async def test_events(visit: Page, network: Network) -> None:
    await check(visit, network, "events()", ["0", "1", "2"])


async def test_a_websocket(visit: Page, network: Network) -> None:
    await check(visit, network, "talk()", ["hello", 4000])


async def test_an_upload_with_progress(visit: Page, network: Network) -> None:
    await check(visit, network, f"upload({UPLOADED})", [UPLOADED, str(UPLOADED)])
