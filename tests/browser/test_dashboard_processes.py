"""The dashboard of a whole application, and of services that have no web replicas of their own."""

import json
import re
import socket
from collections.abc import Iterator

import pytest
from playwright.async_api import Page, Route, expect

from loadbalancer.api.log_codes import LogCode
from tests.support.browser.dashboard import (
    action_button,
    confirm_dialog,
    expect_success,
    replica_row,
    visit_dashboard,
)
from tests.support.browser.pages import check_layout_and_accessibility, in_order
from tests.support.harness import LoadBalancer, replica_command

pytestmark = pytest.mark.asyncio(loop_scope="session")

SERVICES = f"""
[service.shop]
host = "shop.example"
command = {json.dumps(replica_command("odd"))}
replicas = 1
heartbeat-timeout = 30

[service.shop.process.worker]
command = "sh -c 'echo waiting for jobs; exec sleep 1000'"
health-command = "true"

[service.shop.cron.report]
schedule = "0 3 29 2 *"
command = "sh -c 'echo no rows; exit 3'"

[service.mailer.process.sender]
command = "sleep 1000"
health-command = "true"

[service.docs]
host = "docs.example"
static = "public"

[service.legacy]
host = "legacy.example"
upstream = ["http://127.0.0.1:PORT"]
"""


@pytest.fixture(scope="module")
def lb(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoadBalancer]:
    folder = tmp_path_factory.mktemp("application")
    (folder / "public").mkdir()
    (folder / "public" / "index.html").write_text("hello")
    with socket.socket() as closed_server:
        closed_server.bind(("127.0.0.1", 0))
        text = SERVICES.replace('"public"', json.dumps(str(folder / "public")))
        (folder / "lb.toml").write_text(text.replace(':PORT"', f':{closed_server.getsockname()[1]}"'))
        with LoadBalancer("--config", str(folder / "lb.toml"), replicas=None) as running:
            running.wait_for(LogCode.REPLICA_UP, 2, service="shop")
            yield running


async def open_service(page: Page, lb: LoadBalancer, name: str) -> None:
    await visit_dashboard(page, lb, f"/lb/services/{name}/")
    await expect(page.locator("body[data-served-by]")).to_be_attached()


async def test_shows_and_controls_workers_and_cron_jobs(page: Page, lb: LoadBalancer) -> None:
    await open_service(page, lb, "shop")
    worker, job = page.locator("[data-name=shop-worker-1]"), page.locator("[data-name=report]")
    for row in (replica_row(page, "shop-1"), worker):
        await expect(row.locator("[data-title=Memory]")).to_have_text(re.compile(r"[\d.]+ MiB"))
        await expect(row.locator("[data-title=CPU]")).to_have_text(re.compile(r"\d+ %"))

    await expect(job.locator("[data-act=cron-output]")).to_be_disabled()
    await job.locator("[data-act=run-cron]").click()
    await confirm_dialog(page)
    await expect_success(page)
    await expect(job.locator(".badge")).to_have_text("failed")
    await expect(job.locator(".reason")).to_contain_text(in_order(3))
    await expect(page.locator("#journal [data-event=cron]")).to_contain_text("report")
    await job.locator("[data-act=cron-output]").click()
    await expect(page.locator("#output-lines")).to_have_text("no rows")
    await page.keyboard.press("Escape")

    await page.locator("[data-act=scale]").click()
    await page.locator("#field-replicas").fill("2")
    await confirm_dialog(page)
    await expect(page.locator("#process-types")).to_contain_text(in_order("worker", 2, 2))
    await check_layout_and_accessibility(page)

    await worker.locator("[data-act=output]").click()
    await expect(page.locator("#output-lines")).to_contain_text("waiting for jobs")


async def test_names_the_node_in_a_swarm(page: Page, lb: LoadBalancer) -> None:
    async def place_on_node(route: Route) -> None:
        response = await route.fetch()
        body = re.sub(r'"node": ?null', '"node": "rack-2"', await response.text())
        await route.fulfill(response=response, body=body)

    await page.route(re.compile(r"/(status|replicas)$"), place_on_node)
    await open_service(page, lb, "shop")
    await expect(page.locator("[data-name=shop-worker-1] th")).to_have_text("shop-worker-1 on rack-2")
    # The page fetches the replicas again after a restart.
    await replica_row(page, "shop-1").locator("[data-act=restart]").click()
    await confirm_dialog(page)
    await expect_success(page)
    await expect(replica_row(page, "shop-1").locator("th")).to_have_text("shop-1 on rack-2")
    await page.unroute_all(behavior="wait")


async def test_resume_warns_that_it_calls_off_a_move(page: Page, lb: LoadBalancer) -> None:
    async def move(route: Route) -> None:
        response = await route.fetch()
        body = re.sub(r'"is_moved": ?false', '"is_moved": true', await response.text())
        await route.fulfill(response=response, body=body)

    await page.route(re.compile(r"/status$"), move)
    assert lb.call("POST", "/lb/services/shop/pause", {"maintenance": True}).status == 200
    await open_service(page, lb, "shop")

    await action_button(page, "resume").click()
    await expect(page.get_by_role("dialog")).to_contain_text("calls off the move")

    await confirm_dialog(page)
    await expect_success(page)
    await page.unroute_all(behavior="wait")


async def test_shows_the_condition_of_a_worker(page: Page, lb: LoadBalancer) -> None:
    async def stop(route: Route) -> None:
        response = await route.fetch()
        body = re.sub(r'"condition": ?null', '"condition": "stopped"', await response.text())
        await route.fulfill(response=response, body=body)

    await page.route(re.compile(r"/status$"), stop)
    await open_service(page, lb, "shop")
    await expect(page.locator("[data-name=shop-worker-1] .badge")).to_have_text("stopped")
    await page.unroute_all(behavior="wait")


@pytest.mark.parametrize(
    ("service", "actions", "panels"),
    [
        ("mailer", ["deploy"], ["workers", "journal"]),
        ("docs", ["deploy"], ["traffic"]),
        ("legacy", ["pause"], ["replicas", "traffic", "journal"]),
    ],
)
async def test_offers_only_what_applies(
    page: Page, lb: LoadBalancer, service: str, actions: list[str], panels: list[str]
) -> None:
    await open_service(page, lb, service)
    await expect(page.locator("[data-action=deploy]")).to_be_enabled()  # The versions have been loaded.
    buttons = page.locator("[data-action]:visible, .replicas [data-act]:visible")
    assert await buttons.evaluate_all("all => all.map((one) => one.dataset.action)") == [*actions, "sign-out"]
    await expect(page.locator("section.ring")).to_be_hidden()  # None of them has two replicas.
    sections = page.locator("section:not(#verdict):visible")
    assert await sections.evaluate_all("all => all.map((one) => one.id || one.className)") == panels


async def test_an_empty_server_says_what_to_do(page: Page, complaints: list[str]) -> None:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as empty:
        await visit_dashboard(page, empty)
        await expect(page.locator("#connection")).to_have_attribute("data-state", "lost")
        await expect(page.locator("#verdict code")).to_have_text("loadbalancer up")
        await expect(page.locator("section:visible")).to_have_id("verdict")
        await expect(page.locator("#connection")).to_be_hidden()
        await page.goto("about:blank")
    assert all("404" in complaint for complaint in complaints)  # There is no event stream.
    complaints.clear()
