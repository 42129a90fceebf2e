"""Operates the dashboard in a browser."""

import re

from playwright.async_api import Locator, Page, expect

from tests.support.browser.pages import in_order
from tests.support.harness import LoadBalancer


async def expect_connection(page: Page, state: str) -> None:
    await expect(page.locator("#connection")).to_have_attribute("data-state", state)


async def sign_in(page: Page, lb: LoadBalancer, origin: str = "") -> None:
    """Give the page's browser a session, without the dialog."""
    url = (origin or f"http://127.0.0.1:{lb.port}") + "/lb/session"
    response = await page.request.post(url, data={"token": lb.admin_token}, ignore_https_errors=True)
    assert response.ok, await response.text()


async def visit_dashboard(page: Page, lb: LoadBalancer, path: str = "/lb/") -> None:
    """Load a page of the dashboard: as a guest where that is possible, and otherwise signed in."""
    if lb.call("GET", "/lb/session").json["message"]["required"]:
        await sign_in(page, lb)
    await page.goto(f"http://127.0.0.1:{lb.port}{path}")


async def open_dashboard(page: Page, lb: LoadBalancer) -> None:
    await visit_dashboard(page, lb)
    await expect_connection(page, "live")


def action_button(page: Page, action: str) -> Locator:
    return page.locator(f"header [data-action={action}]")


def replica_row(page: Page, hostname: str) -> Locator:
    return page.locator(f'tr[data-hostname="{hostname}"]')


async def run_action(page: Page, action: str, **fields: str) -> None:
    """Click an action button in the header, fill in its dialog, and confirm."""
    await action_button(page, action).click()
    await confirm_dialog(page, **fields)


async def confirm_dialog(page: Page, **fields: str) -> None:
    dialog = page.get_by_role("dialog")
    for label, value in fields.items():
        await dialog.locator(f"[name={label}]").fill(value)
    await dialog.locator("button[type=submit]").click()
    await expect(dialog).to_be_hidden()


async def expect_success(page: Page, *values: object) -> None:
    """Wait for a success notification with these values, and dismiss it."""
    newest = page.locator("#outcomes li").first
    await expect(newest).to_have_class("good")
    if values:
        await expect(newest).to_contain_text(in_order(*values))
    await newest.get_by_role("button").dispatch_event("click")


async def expect_totals_of_metrics(page: Page, lb: LoadBalancer) -> None:
    """Wait until each replica's total is the one in the metrics. No request may be in flight."""
    metrics = lb.call("GET", "/lb/metrics").body.decode()
    for hostname in lb.members():
        counts = re.findall(rf'^lb_requests_total{{.*replica="{hostname}".*}} (\S+)$', metrics, re.MULTILINE)
        total = sum(map(float, counts))
        await expect(replica_row(page, hostname).locator("td.total")).to_have_text(f"{total:,.0f}")
