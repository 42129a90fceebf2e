"""The dashboard with several services of which one is down, and the error page that visitors get."""

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from loadbalancer.api.log_codes import LogCode
from tests.support.browser.dashboard import (
    confirm_dialog,
    open_dashboard,
    replica_row,
    run_action,
    sign_in,
    visit_dashboard,
)
from tests.support.browser.pages import (
    check_layout_and_accessibility,
    find_accessibility_violations,
    in_order,
    new_context,
)
from tests.support.deployments import assert_succeeds
from tests.support.harness import LoadBalancer
from tests.support.shop_project import run_in, write_shop
from tests.support.status_scenario import SERVICES

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture(scope="module")
def lb(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoadBalancer]:
    file = tmp_path_factory.mktemp("services") / "lb.toml"
    file.write_text(SERVICES)
    with LoadBalancer("--config", str(file), replicas=None) as running:
        running.wait_for(LogCode.REPLICA_UP, 2, service="shop")
        yield running


async def test_outage_banner_links_to_replicas(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    outage = page.locator("#verdict[data-level=bad]")
    await expect(outage).to_contain_text("No module named 'nosuch'")
    problem, *_ = lb.call("GET", "/lb/status").json["message"]["problems"]
    parts = problem["problem"]
    assert (await outage.locator("#problems samp").inner_text()).splitlines() == parts["output"]
    advice = [remedy["advice"]["text"].replace("`", "") for remedy in parts["remedies"]]
    await expect(outage.locator(".remedy")).to_contain_text(advice, ignore_case=True)
    await expect(page.locator("#services tbody [data-title=Address]")).to_have_text(
        ["shop.example", "blog.example"]
    )
    await check_layout_and_accessibility(page)

    await page.set_viewport_size({"width": 390, "height": 844})
    await page.get_by_role("link", name="blog", exact=True).click()
    await expect(page.locator("#services")).to_be_hidden()
    await expect(outage.locator("#verdict-text")).to_contain_text(in_order(0, 1))
    for part in (".reason", "[data-act=remove]"):
        await expect(replica_row(page, "blog-1").locator(part)).to_be_in_viewport(ratio=1)


async def test_shows_deployment_steps_and_rolls_back_to_version(page: Page, lb: LoadBalancer) -> None:
    await visit_dashboard(page, lb, "/lb/services/shop/")
    command = lb.call("GET", "/lb/services/shop/versions").json["message"]["versions"][0]["command"]
    # The second replica never gets ready, so the deployment stays at that step.
    stuck = f"sh -c 'test $SERVER_NUMBER = 1 && exec {command}; exec sleep 100'"
    await run_action(page, "deploy", command=stuck, env="A=1", bake="0.1")
    await expect(page.locator("#verdict #stages li")).to_have_class(["past", "past", "present"])
    newest = page.locator("#deployment-list li").first
    await expect(newest).to_contain_text(re.compile(r"command changed.*\bA\b"))
    await page.locator("#deployment-list [data-act=roll-back][value='1']").click()
    await confirm_dialog(page)
    await expect(page.locator("#deployment")).to_have_attribute("data-stage", "rolled-back")


async def test_open_page_follows_a_migration_that_fails(page: Page, tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    end = tmp_path / "end"
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert_succeeds(await asyncio.to_thread(run_in, shop, lb, "up"))
        await open_dashboard(page, lb)
        await expect(page.locator("#place a")).to_have_attribute("href", f"http://shop.test:{lb.port}")
        await expect(page.locator("section.ring")).to_be_hidden()
        await expect(page.locator("#deployment-list li")).to_have_count(1)

        write_shop(shop, 2, 'release-command = "sh migrate"')
        (shop / "migrate").write_text(
            f"echo adding a column; until [ -e '{end}' ]; do sleep 0.1; done; false"
        )
        up = asyncio.create_task(asyncio.to_thread(run_in, shop, lb, "up"))
        try:
            await expect(page.locator("#deployment-steps")).to_contain_text("adding a column")
            await expect(page.locator("#stages li").first).to_have_class("present")
            await expect(page.locator("#drift")).to_be_hidden()
        finally:
            end.touch()
            result = await up
        assert (result.returncode, result.stderr.count("adding a column")) == (1, 1)

        log = await page.locator("#problems a").get_attribute("href")
        assert b"adding a column" in lb.call("GET", str(log)).body
        assert await find_accessibility_violations(page) == []
        await page.locator("#deployment-list [data-version='2'] [data-act=output]").click()
        await expect(page.locator("#output-lines")).to_contain_text("adding a column")
        await page.goto("about:blank")


async def test_visitors_get_error_page(page: Page, lb: LoadBalancer, complaints: list[str]) -> None:
    response = await page.goto(f"http://127.0.0.1:{lb.port}/cart")
    assert response is not None
    assert response.status == 404
    await expect(page.get_by_role("heading")).not_to_be_empty()
    assert await find_accessibility_violations(page) == []
    assert "404" in complaints.pop()


async def test_shows_certificate_expiry(browser: Browser) -> None:
    with LoadBalancer("--tls-local", replicas=0) as lb:
        async with await new_context(browser, ignore_https_errors=True) as context:
            page = await context.new_page()
            await sign_in(page, lb, f"https://localhost:{lb.port}")
            await page.goto(f"https://localhost:{lb.port}/lb/")
            await expect(page.locator("#place")).to_contain_text(re.compile(r"\bvalid\b.*20\d\d-\d\d-\d\d"))
