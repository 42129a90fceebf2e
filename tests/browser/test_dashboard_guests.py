"""The dashboard with a generated admin token: as a guest of the sample, and for an application."""

import subprocess

import pytest
from playwright.async_api import expect

from analysis.harness.chromium import TOLERANT_HEARTBEATS
from tests.support.browser.dashboard import (
    action_button,
    confirm_dialog,
    expect_connection,
    expect_success,
    replica_row,
    run_action,
)
from tests.support.browser.pages import find_accessibility_violations
from tests.support.harness import LoadBalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture(scope="module")
def sample(chromium):
    with LoadBalancer("--backend", "process", *TOLERANT_HEARTBEATS, replicas=2) as lb:
        yield lb


async def open_as_guest(page, lb):
    await page.goto(f"http://127.0.0.1:{lb.port}/lb/")
    await expect_connection(page, "live")


async def read_token(page):
    """Run the command that the sign-in dialog shows, and return its output."""
    command = await page.get_by_role("dialog", name="Sign in").locator("code.command").inner_text()
    return subprocess.getoutput(command)  # noqa: ASYNC221


async def test_an_application_shows_the_command_that_prints_its_token(page, complaints):
    with LoadBalancer(*TOLERANT_HEARTBEATS, replicas=1) as lb:
        await page.goto(f"http://127.0.0.1:{lb.port}/lb/")
        dialog = page.get_by_role("dialog")
        await expect(dialog.locator("code")).to_be_visible()
        await expect(dialog.get_by_role("button", name="Cancel")).to_have_count(0)
        assert await find_accessibility_violations(page) == []

        for _ in range(2):
            await page.keyboard.press("Escape")
        await dialog.locator("[name=token]").fill("guess")
        await dialog.locator("button[type=submit]").click()
        await expect(dialog.locator(".refusal")).to_contain_text("wrong")
        assert (await dialog.inner_text()).count("admin-tokens") == 1

        await confirm_dialog(page, token=f"{await read_token(page)} ")  # A copy from a terminal has a space.
        await expect_connection(page, "live")
        await run_action(page, "add", n="1", hostnames="blue")
        await expect_success(page, "blue")
        await page.goto("about:blank")

    assert ["401" in complaint for complaint in complaints] == [True]
    complaints.clear()


async def test_a_guest_of_the_sample_is_never_refused(page, sample):
    # The fixture `page` fails for each error response. The tests of the playground run as a guest too.
    await open_as_guest(page, sample)
    await expect(action_button(page, "sign-out")).to_be_hidden()

    await run_action(page, "add", n="1", hostnames="blue")
    await expect_success(page, "blue")
    async with page.expect_response("**/lb/logs?*") as output:
        await replica_row(page, "blue").locator("[data-act=output]").click()
    assert (await output.value).status == 200
    await page.keyboard.press("Escape")

    for action in ("restart", "remove"):
        await replica_row(page, "blue").locator(f"[data-act={action}]").click()
        await confirm_dialog(page)
        await expect_success(page)

    await page.locator("#playground-send").click()
    await expect(page.locator("[data-user]").first).to_be_visible()
    assert await page.context.cookies() == []


async def test_a_guest_who_deploys_is_asked_for_the_token_and_can_cancel(page, sample, complaints):
    sign_in = page.get_by_role("dialog", name="Sign in")
    await open_as_guest(page, sample)

    # Even the plan needs the token.
    await action_button(page, "deploy").click()
    await sign_in.get_by_role("button", name="Cancel").click()
    await expect(page.get_by_role("alert")).to_contain_text("admin token")
    await expect_connection(page, "live")
    assert len(sample.call("GET", "/lb/versions").json["message"]["versions"]) == 1

    await page.get_by_label("Environment").fill("A=1")
    await page.get_by_role("button", name="Check again").click()
    await sign_in.locator("[name=token]").fill(await read_token(page))
    await sign_in.locator("button[type=submit]").click()
    await expect(sign_in).to_have_count(0)

    await expect(page.get_by_label("Environment")).to_have_value("A=1")
    await confirm_dialog(page, bake="0")
    await expect(replica_row(page, "Server-1").locator("td.version")).to_contain_text("2")

    await page.reload()
    await expect(action_button(page, "sign-out")).to_be_visible()
    assert all("401" in complaint for complaint in complaints)
    complaints.clear()
