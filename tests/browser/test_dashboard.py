"""The dashboard (`/lb/`) on a real load balancer with real replicas."""

import asyncio
import os
import re
import signal
from collections.abc import Iterator

import pytest
from playwright.async_api import Page, Route, expect

from analysis.harness.chromium import TOLERANT_HEARTBEATS
from loadbalancer.api.log_codes import LogCode
from tests.support.browser.dashboard import (
    action_button,
    confirm_dialog,
    expect_connection,
    expect_success,
    expect_totals_of_metrics,
    open_dashboard,
    replica_row,
    run_action,
)
from tests.support.browser.pages import (
    check_controls_are_reachable,
    check_layout_and_accessibility,
    find_accessibility_violations,
    in_order,
)
from tests.support.harness import LoadBalancer
from tests.support.load import background_load

pytestmark = pytest.mark.asyncio(loop_scope="session")

OPTIONS = (*TOLERANT_HEARTBEATS, "--drain-timeout", "1")


@pytest.fixture(scope="module")
def lb(chromium: str) -> Iterator[LoadBalancer]:
    """A load balancer that all tests without options of their own share. Each leaves three replicas."""
    with LoadBalancer(*OPTIONS) as running:
        yield running


async def test_add_restart_and_remove_replicas(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    await expect(page.locator("#rows tr")).to_have_count(3)
    await run_action(page, "add", n="2", hostnames="blue, green")
    await expect_success(page, "blue, green")
    await expect(replica_row(page, "green").locator(".badge")).to_have_text("up")
    await expect(page.locator("#verdict-text")).to_have_text(in_order(5, 5))
    assert lb.members()[3:] == ["blue", "green"]
    shares = [replica["share"] for replica in lb.call("GET", "/lb/ring").json["message"]["replicas"]]
    await expect(page.locator("[data-bar=ring] b")).to_have_text(f"{100 * sum(shares[3:]):.1f} %")
    await expect(page.locator("[data-bar=modulo] b")).to_have_text("80.0 %")
    for panel in (".replicas", ".ring", ".traffic"):
        await expect(page.locator(f"section{panel} h2")).to_be_in_viewport(ratio=1)

    before = await asyncio.to_thread(lb.pid, "blue")
    await replica_row(page, "blue").locator("[data-act=restart]").click()
    await confirm_dialog(page)
    await expect_success(page, "blue")
    assert await asyncio.to_thread(lb.pid, "blue") != before

    await replica_row(page, "green").locator("[data-act=remove]").click()
    await confirm_dialog(page)
    await expect_success(page, 4)
    await expect(replica_row(page, "green")).to_have_count(0)
    await expect(page.locator("[data-bar=ring] b")).to_have_text(f"{100 * shares[4]:.1f} %")
    await run_action(page, "remove", n="1", hostnames="blue")
    await expect_success(page, 3)
    await expect(page.locator("#rows tr")).to_have_count(3)


async def test_rejected_change_shows_error_and_cancel_sends_nothing(
    page: Page, lb: LoadBalancer, complaints: list[str]
) -> None:
    await open_dashboard(page, lb)
    await action_button(page, "add").click()
    await page.get_by_label("Hostnames").fill("Server-1")
    await expect(page.locator("dialog[open] button[type=submit]")).to_be_enabled()
    await page.keyboard.press("Enter")
    await expect(page.locator(".refusal")).to_contain_text("Server-1")
    assert all("400" in complaint for complaint in complaints)
    complaints.clear()

    await page.keyboard.type("0")
    await expect(page.locator(".refusal")).to_be_empty()
    await page.keyboard.press("Escape")
    await action_button(page, "remove").click()
    await page.keyboard.press("Escape")
    await expect(page.get_by_role("dialog")).to_be_hidden()
    await replica_row(page, "Server-1").locator("[data-act=remove]").click()
    await page.get_by_role("dialog").locator("button[value=no]").click()
    await expect(page.locator("#outcomes li")).to_have_count(0)
    assert len(lb.members()) == 3


async def test_retries_lost_response_idempotently(
    page: Page, lb: LoadBalancer, complaints: list[str]
) -> None:
    statuses: list[int] = []

    async def lose_the_first_answer(route: Route) -> None:
        statuses.append((await route.fetch()).status)
        await (route.abort() if len(statuses) == 1 else route.continue_())

    await open_dashboard(page, lb)
    await page.route("**/add?consent=", lose_the_first_answer)
    await run_action(page, "add", n="1", hostnames="blue")
    await expect_success(page, 4, "Server-1, Server-2, Server-3, blue")
    await page.unroute("**/add?consent=")
    assert statuses == [200, 200]
    assert len(complaints) == 1
    complaints.clear()
    await run_action(page, "remove", n="1", hostnames="blue")
    await expect_success(page, 3)


async def test_deploy_and_roll_back(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    version = replica_row(page, "Server-3").locator("td.version")
    await expect(version).to_have_text(re.compile(r"\d"))
    before = await version.inner_text()
    await expect(page.locator("#deployments")).to_be_hidden()
    await run_action(page, "deploy", env="COLOUR=blue\nNOTHING", canary="34", bake="0.5")
    await expect_success(page)
    await expect(page.locator("#deployment")).to_have_attribute("data-stage", "done")
    newest = page.locator("#deployment-list li").first
    await expect(newest.locator(".badge")).to_have_attribute("data-level", "good")
    await expect(newest.locator(".changes")).to_contain_text("COLOUR")
    await expect(newest.locator(".when")).to_have_text(re.compile(r"\d s$"))
    await expect(replica_row(page, "Server-3").locator("td.reason")).to_be_empty()
    await expect(version).not_to_have_text(before)
    await expect(page.locator("#drift")).to_contain_text("env.COLOUR")
    await expect(page.locator("#drift")).to_be_visible()
    await expect(page.locator("#drift")).not_to_contain_text("blue")
    await expect(page.locator("#drift")).not_to_contain_text("--force")  # That would delete the variable.
    await run_action(page, "roll-back")
    await expect_success(page)
    await expect(page.locator("#deployment")).to_have_attribute("data-stage", "rolled-back")
    await expect(newest.locator(".badge")).to_have_text("restored")
    await expect(version).to_have_text(before)
    await expect(page.locator("#drift")).to_be_hidden()
    await expect(page.locator("#journal")).to_contain_text("was rolled back")


async def test_pause_and_resume(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    await run_action(page, "pause", seconds="600")
    await expect(page.locator("#pause")).to_be_visible()
    waiting = asyncio.create_task(asyncio.to_thread(lb.call, "GET", "/home"))
    await action_button(page, "resume").click()
    assert not waiting.done()
    await confirm_dialog(page)
    assert (await waiting).status == 200
    await expect(page.locator("#pause")).to_be_hidden()
    await expect(page.locator("#journal [data-event=resumed]").first).to_be_visible()


async def test_shows_killed_replica(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    mark = lb.mark()
    os.kill(await asyncio.to_thread(lb.pid, "Server-2"), signal.SIGKILL)
    await asyncio.to_thread(lb.wait_for, LogCode.REPLICA_DOWN, after=mark, replica="Server-2")
    down = page.locator("#journal li.bad[data-event=down]", has_text="Server-2").first
    await expect(down).to_be_visible()
    await expect(replica_row(page, "Server-2").locator("td.reason")).to_contain_text("SIGKILL")
    await asyncio.to_thread(lb.wait_for, LogCode.REPLICA_UP, after=mark, replica="Server-2")
    await expect(replica_row(page, "Server-2").locator(".badge")).to_have_text("up")

    # The keys leave and come back, and a page that is opened afterwards still shows that.
    await page.reload()
    changes = page.locator("#ring-changes > li")
    await expect(changes.locator("h3")).to_contain_text(["Server-2", "Server-2"])
    assert await changes.first.get_attribute("data-share") == await changes.last.get_attribute("data-share")
    await expect(replica_row(page, "Server-2").locator("td.reason")).to_contain_text("SIGKILL")


async def test_key_lookup_shows_replica_order(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    lookup = lb.call("GET", "/lb/ring?key=a%C3%A4").json["message"]["key"]
    await page.locator("#key").fill("aä")
    await expect(page.locator("#key-place")).to_have_attribute("data-key", "aä")
    await expect(page.locator("[data-step=hash] dd")).to_have_text(lookup["hash"])
    await expect(page.locator("#key-place .host")).to_have_text(lookup["order"][:2])
    with background_load(lambda: lb.call("GET", "/home").status):
        await expect(page.locator('[data-value="p99"]')).to_have_text(re.compile(r"\d"))

    # A request's header loses the space too.
    await page.locator("#key").fill("bob ")
    await expect(page.locator("#key-place")).to_have_attribute("data-key", "bob")
    lookup = lb.call("GET", "/lb/ring?key=bob").json["message"]["key"]
    await expect(page.locator("[data-step=hash] dd")).to_have_text(lookup["hash"])


async def test_rows_stay_sorted_while_their_values_change(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    await page.locator("#columns .rate button").click()
    await expect(page.locator("#columns [aria-sort]")).to_have_text("Requests/s")

    lookups = (lb.call("GET", f"/lb/ring?key=user{number}").json["message"]["key"] for number in range(1000))
    for hostname in ("Server-1", "Server-2"):
        headers = {"X-Request-Id": next(key["key"] for key in lookups if key["order"][0] == hostname)}
        with background_load(lambda headers=headers: lb.call("GET", "/home", headers=headers).status):
            await expect(page.locator("#rows th").last).to_have_text(hostname)


async def test_keyboard_sorting_and_persistent_theme(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    heading = page.locator("#columns .hostname")
    await heading.get_by_role("button").focus()
    await page.keyboard.press("Enter")
    await page.keyboard.press("Enter")
    await expect(heading).to_have_attribute("aria-sort", "descending")
    await expect(page.locator("#rows th")).to_have_text(["Server-3", "Server-2", "Server-1"])
    await page.locator("#theme").click()
    assert await page.evaluate("document.documentElement.dataset.theme") == "dark"
    await page.reload()
    assert await page.evaluate("document.documentElement.dataset.theme") == "dark", "it is kept"
    await page.locator("#theme").click()
    assert await page.evaluate("document.documentElement.dataset.theme") is None


async def test_own_application_has_policy_totals_and_heartbeats(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    for _ in range(20):
        lb.call("GET", "/home")

    await expect(page.locator("#policy")).to_contain_text("consistent-hash")
    await expect_totals_of_metrics(page, lb)
    await expect(replica_row(page, "Server-1").locator("[data-result=p]").first).to_be_visible()
    await expect(page.locator("#playground")).to_be_hidden()


async def test_dashboard_is_accessible(page: Page, lb: LoadBalancer) -> None:
    await open_dashboard(page, lb)
    await expect(page.locator("#rows tr")).to_have_count(3)
    await page.locator("#key").fill("a")
    await expect(page.locator("#key-place .host").first).to_be_visible()
    await check_layout_and_accessibility(page)
    await check_controls_are_reachable(page)
    await action_button(page, "deploy").click()
    await expect(page.get_by_role("dialog").locator("[name=command]")).to_be_visible()
    await expect(page.get_by_role("dialog").locator("[name=image]")).to_have_count(0)  # These are processes.
    await check_controls_are_reachable(page)
    assert await find_accessibility_violations(page) == []


async def test_reconnects_after_restart(page: Page, complaints: list[str]) -> None:
    with LoadBalancer(*OPTIONS, replicas=1) as lb:
        await open_dashboard(page, lb)
        lb.kill()
        await expect_connection(page, "lost")
        await asyncio.to_thread(lb.start)
        await expect_connection(page, "live")
        await expect(page.locator("#journal li.warn:not([data-event])")).to_have_count(1)  # the restart
        await expect(page.locator("#verdict-text")).to_have_text(in_order(1, 1))
        await run_action(page, "add", n="1", hostnames="")
        await expect_success(page, 2)
        await page.goto("about:blank")
    complaints.clear()  # The browser complains of each attempt to connect.


async def test_sign_in_and_sign_out(page: Page, complaints: list[str]) -> None:
    # With workers, the session crosses from one process to the other.
    with LoadBalancer(*OPTIONS, "--workers", "2", replicas=1, env={"LB_ADMIN_TOKEN": "sesame"}) as lb:
        await asyncio.to_thread(lb.wait_for, LogCode.WORKERS_READY)
        await page.goto(f"http://127.0.0.1:{lb.port}/lb/")
        dialog = page.get_by_role("dialog")
        await expect(dialog.locator("[name=token]")).to_be_visible()
        assert await find_accessibility_violations(page) == []
        await dialog.locator("[name=token]").fill("guess")
        await dialog.locator("button[type=submit]").click()
        await expect(dialog.locator(".refusal")).to_contain_text("wrong")
        await dialog.locator("[name=token]").fill("sesame")
        await dialog.locator("button[type=submit]").click()
        await expect_connection(page, "live")
        await run_action(page, "add", n="1", hostnames="blue")
        await expect_success(page, "blue")
        await page.reload()
        await expect_connection(page, "live")
        await expect(dialog).to_be_hidden()
        cookie = (await page.context.cookies())[0]
        assert (cookie.get("httpOnly"), cookie.get("sameSite"), cookie.get("path")) == (True, "Strict", "/lb")
        seen = await page.evaluate("fetch('/home').then(() => document.cookie)")
        assert seen == "", "no script sees the session"
        await action_button(page, "sign-out").click()
        await dialog.locator("button[type=submit]").click()
        # `press` waits until no dialog is open, but the next one opens at once.
        await expect(dialog.locator("[name=token]")).to_be_visible()
        assert "sesame" not in str(lb.read_log())
        await page.goto("about:blank")
    assert all("401" in complaint or "ERR_" in complaint for complaint in complaints)
    complaints.clear()
