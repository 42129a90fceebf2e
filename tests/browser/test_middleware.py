"""The dashboard shows each service's middleware, and a browser can pass through that middleware."""

import re
from collections.abc import Iterator

import pytest
from playwright.async_api import Browser, Page, expect

from tests.replicas.shop import PROSE
from tests.support.browser.dashboard import action_button, confirm_dialog, open_dashboard
from tests.support.browser.pages import check_layout_and_accessibility, new_context
from tests.support.middleware_rig import ANN_ENTRY, MultiServiceLoadBalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture(scope="module")
def lb(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MultiServiceLoadBalancer]:
    services = {
        "shop": {"redirect_host": "www.shop.example", "rate_limit": "100/s", "answer_header": "X-A: 1"},
        "staging": {"host": ["staging.example", "localhost"], "basic_auth": ANN_ENTRY, "compress": True},
        "blog": {},
    }
    with MultiServiceLoadBalancer(tmp_path_factory.mktemp("front"), services) as running:  # type: ignore[arg-type]
        yield running


async def test_dashboard_shows_middleware_and_rejections(page: Page, lb: MultiServiceLoadBalancer) -> None:
    assert [lb.get(site).status for site in ("www.shop", "staging", "staging")] == [308, 401, 401]
    await open_dashboard(page, lb)
    middleware = page.locator("#services tbody td:nth-child(4)")
    rejected = page.locator("#services tbody td:last-child")
    await expect(middleware).to_have_text(
        ["redirect-host, rate-limit, response-header", "basic-auth, compress", re.compile("^[^-,]*$")]
    )
    await expect(rejected).to_have_text(["1", "2", ""])  # The blog has no middleware that could reject.
    await check_layout_and_accessibility(page)

    await page.get_by_role("link", name="staging", exact=True).click()
    await expect(page.locator("#rules li")).to_have_text(
        [re.compile(r"^basic-auth\D*1\D+2\D*$"), "compresszstd, br, gzip"]
    )
    assert lb.call("POST", "/lb/services/staging/pause", {"maintenance": True}).status == 200
    await expect(page.locator("#verdict")).to_contain_text("503")
    await check_layout_and_accessibility(page)
    await action_button(page, "resume").click()
    await expect(page.get_by_role("dialog")).to_contain_text("forwarded")
    await confirm_dialog(page)
    await expect(page.locator("#verdict[data-level=good]")).to_be_visible()
    await expect(page.locator("[data-action=resume]")).to_be_hidden()


async def test_browser_passes_basic_auth_and_compression(
    browser: Browser, lb: MultiServiceLoadBalancer
) -> None:
    ann = {"username": "ann", "password": "sesame"}
    async with await new_context(browser, http_credentials=ann) as context:
        page = await context.new_page()
        for _ in range(2):  # The second one is a 304.
            response = await page.goto(f"http://localhost:{lb.port}/text/200000")
            assert response is not None
            assert response.headers["content-encoding"] in ("zstd", "br")
            assert await page.inner_text("body") == PROSE[:200_000].decode().strip()
