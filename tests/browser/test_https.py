"""A site over HTTPS in a real Chromium, which negotiates HTTP/2: everything works as over HTTP/1.1."""

from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio
import trustme
from playwright.async_api import Browser, Page

from analysis.harness.chromium import TOLERANT_HEARTBEATS
from tests.replicas.browsing import IMAGES
from tests.support.browser.pages import new_context
from tests.support.harness import LoadBalancer, replica_command

pytestmark = pytest.mark.asyncio(loop_scope="session")

SITE = (
    "--command",
    replica_command("browsing"),
    "--heartbeat-path",
    "/",
    "--connect-timeout",
    "15",
    *TOLERANT_HEARTBEATS,
)
UPLOAD_BYTES = 3_000_000
COUNT_LOADED_IMAGES = "[...document.images].filter((one) => one.complete && one.naturalWidth === 1).length"


@pytest.fixture(scope="module")
def site(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Address of the site. `tests/e2e/protocols/test_http2_replicas.py` has replicas with HTTP/2."""
    file = str(tmp_path_factory.mktemp("tls") / "certificate.pem")
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(file)
    with LoadBalancer(*SITE, "--tls-cert", file, "--tls-key", file, replicas=1) as lb:
        yield f"https://127.0.0.1:{lb.port}/"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def visit(browser: Browser, site: str) -> AsyncIterator[Page]:
    """The site, as a browser shows it that trusts the certificate."""
    context = await new_context(browser, ignore_https_errors=True)
    page = await context.new_page()
    await page.goto(site, wait_until="load")
    yield page
    await context.close()


async def test_loads_all_images_over_http2(visit: Page) -> None:
    assert await visit.evaluate(COUNT_LOADED_IMAGES) == IMAGES
    protocols = "[...new Set(performance.getEntriesByType('resource').map((one) => one.nextHopProtocol))]"
    assert await visit.evaluate(protocols) == ["h2"]


async def test_server_sent_events(visit: Page) -> None:
    assert await visit.evaluate("events()") == ["0", "1", "2"]


async def test_websocket(visit: Page) -> None:
    assert await visit.evaluate("talk()") == ["hello", 4000]


async def test_websocket_ends_with_a_long_message_and_the_servers_code(visit: Page) -> None:
    assert await visit.evaluate("listen(300_000)") == [300_000, 4001]


async def test_upload_with_progress(visit: Page) -> None:
    assert await visit.evaluate(f"upload({UPLOAD_BYTES})") == [UPLOAD_BYTES, str(UPLOAD_BYTES)]
