"""The dashboard of the sample that `docker compose up` starts, with its replicas in containers."""

import asyncio

import pytest
from playwright.async_api import expect

from tests.support.browser.dashboard import (
    action_button,
    confirm_dialog,
    expect_connection,
    expect_success,
    replica_row,
)
from tests.support.browser.pages import check_layout_and_accessibility
from tests.support.docker.engine import skip_without_engine
from tests.support.docker.project import ComposeProject
from tests.support.docker.shared_images import build_sample_images

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.docker, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def project(chromium, tmp_path_factory):
    skip_without_engine()
    build_sample_images(tmp_path_factory)

    # `docker/test_compose.py` needs the names `Server-1` and so on.
    with ComposeProject(LB_REPLICAS="0", LB_START_TIMEOUT="120") as running:
        hostnames = [f"{running.name}-{number}" for number in (1, 2, 3)]
        assert running.call("POST", "/add", {"n": 3, "hostnames": hostnames}).status == 200
        yield running


async def open_as_guest(page, project):
    await page.goto(f"http://127.0.0.1:{project.port}/lb/")
    await expect_connection(page, "live")


async def test_crashed_replica_returns_and_no_request_fails(page, project):
    await open_as_guest(page, project)
    await page.locator("#playground-send").click()
    await expect(page.locator("[data-user]")).to_have_count(12)

    hostname = await page.locator("[data-lane]:has([data-user])").first.get_attribute("data-lane")
    await page.get_by_role("button", name=f"Crash {hostname}").click()
    await expect(page.locator("#journal [data-event=down]")).to_contain_text(hostname)
    await expect(page.locator("#story-now")).to_have_attribute("data-kind", "up")
    await expect(page.locator("#user-moves")).to_contain_text("returned")
    await expect(page.locator(f"[data-lane={hostname}] [data-user]").first).to_be_visible()

    await page.get_by_role("button", name="Stop traffic").click()
    await expect(page.locator("#playground-waiting")).to_have_text("0")
    await expect(page.locator("#playground-failed")).to_have_text("0")
    await check_layout_and_accessibility(page)


async def test_guest_signs_in_with_the_shown_command_and_deploys(page, project, complaints):
    await open_as_guest(page, project)
    await action_button(page, "deploy").click()

    sign_in = page.get_by_role("dialog", name="Sign in")
    command = await sign_in.locator("code").inner_text()
    token = await asyncio.to_thread(project.run, *command.removeprefix("docker compose ").split())
    await sign_in.get_by_label("Admin token").fill(token.strip())
    await page.keyboard.press("Enter")
    await expect(sign_in).to_have_count(0)

    await confirm_dialog(page, env="A=1", batch="3", canary="100", bake="0")
    await expect_success(page)
    await expect(page.locator("#deployment")).to_have_attribute("data-stage", "done")
    await expect(replica_row(page, f"{project.name}-1").locator("td.version")).to_have_text("2")
    assert ["401" in complaint for complaint in complaints] == [True]
    complaints.clear()
