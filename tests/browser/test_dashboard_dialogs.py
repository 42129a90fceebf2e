"""The rules that all of the dashboard's dialogs follow, and what they say about the effects of an action."""

import asyncio
import json
import re

import pytest
from playwright.async_api import expect

from analysis.harness.chromium import TOLERANT_HEARTBEATS
from tests.support.browser.dashboard import (
    action_button,
    confirm_dialog,
    expect_connection,
    open_dashboard,
    replica_row,
    run_action,
)
from tests.support.browser.pages import find_accessibility_violations
from tests.support.harness import LoadBalancer, eventually, replica_command

pytestmark = pytest.mark.asyncio(loop_scope="session")

CONFIG = f"""
command = {json.dumps(replica_command("plain"))}
bake = 0

[process.mail]
command = "sleep 1000"
health-command = "true"

[cron.report]
schedule = "0 3 29 2 *"
command = "true"
"""

DEPLOY = ("/lb/deploy", {"bake": 0})

DIALOGS = {
    # The button that opens it, its input, and a request that the action needs before it
    "add": ("[data-action=add]", {"n": "1", "hostnames": "blue"}, None),
    "remove": ("[data-action=remove]", {"hostnames": "red"}, ("/add", {"n": 1, "hostnames": ["red"]})),
    "remove-row": ("[data-hostname=old] [data-act=remove]", {}, ("/add", {"n": 1, "hostnames": ["old"]})),
    "restart": ("[data-hostname=Server-1] [data-act=restart]", {}, None),
    "restart-worker": ("#workers tbody tr:first-child [data-act=restart]", {}, None),
    "scale": ("[data-act=scale]", {"replicas": "2"}, None),
    "run-cron": ("[data-act=run-cron]", {}, None),
    "deploy": ("[data-action=deploy]", {"env": "A=1", "bake": "0"}, None),
    "roll-back": ("[data-action=roll-back]", {}, DEPLOY),
    "pause": ("[data-action=pause]", {"seconds": "0.1"}, None),
    "resume": ("[data-action=resume]", {}, ("/lb/pause", {"seconds": 600})),
    "sign-out": ("[data-action=sign-out]", {}, None),
}

WATCH_BUTTON = """forecast => new MutationObserver(() => queueMicrotask(() => {
  window.wasDisabled = forecast.parentElement.querySelector("[type=submit]").disabled;
})).observe(forecast, { childList: true })"""
"""Records whether the button is disabled when the forecast changes."""


@pytest.fixture(scope="module")
def lb(chromium, tmp_path_factory):
    config = tmp_path_factory.mktemp("site") / "lb.toml"
    config.write_text(CONFIG)
    with LoadBalancer("--config", str(config), *TOLERANT_HEARTBEATS, replicas=1) as running:
        yield running


def wait_for_deployment(lb):
    ended = ("idle", "done", "rolled-back")
    eventually(lambda: lb.call("GET", "/lb/deploy").json["message"]["state"] in ended, "no deployment runs")


async def hold_changes(page):
    """Return a queue of the requests that change something. Each waits until the test lets it pass."""
    held = asyncio.Queue()

    async def hold(route):
        is_change = route.request.method != "GET" and "check=true" not in route.request.url
        await (held.put(route) if is_change else route.fallback())

    await page.route(re.compile(r"/lb/(?!page/|events)"), hold)
    return held


async def drop_events(route):
    """Serve the script of the event stream without its subscriptions to events."""
    response = await route.fetch()
    await route.fulfill(response=response, body=(await response.text()).replace("of EVENT_NAMES", "of []"))


async def expect_input(dialog, fields):
    for name, value in fields.items():
        await expect(dialog.locator(f"[name={name}]")).to_have_value(value)


async def check_refusal(dialog, fields, held):
    """Confirm a dialog, and let the server take its time, and then refuse."""
    for name, value in fields.items():
        await dialog.locator(f"[name={name}]").fill(value)
    await dialog.locator("button[type=submit]").click()

    route = await held.get()
    await expect(dialog.locator("button[type=submit]")).to_be_disabled()
    await expect(dialog.locator("button[type=submit]")).to_contain_text("…")
    await route.fulfill(status=409, json={"message": "not today"})

    await expect(dialog.locator(".refusal")).to_have_text("not today")
    await expect(dialog.locator(".refusal")).to_be_in_viewport(ratio=1)
    await expect(dialog.locator("button[type=submit]")).to_be_focused()
    await expect_input(dialog, fields)


@pytest.mark.parametrize("name", DIALOGS)
async def test_dialog_survives_escape_refusal_delay_and_expired_session(page, lb, complaints, name):
    opener, fields, preparation = DIALOGS[name]
    wait_for_deployment(lb)
    if preparation:
        assert lb.call("POST", *preparation).status < 300
        wait_for_deployment(lb)

    await page.set_viewport_size({"width": 390, "height": 600})
    await open_dashboard(page, lb)
    held = await hold_changes(page)
    dialog, sign_in = (
        page.locator("dialog[open]:not(:has([name=token]))"),
        page.locator("dialog:has([name=token])"),
    )

    await page.locator(opener).click()
    await page.keyboard.press("Escape")
    await expect(dialog).to_be_hidden()
    await expect(page.locator(opener)).to_be_focused()
    assert held.empty()

    await page.locator(opener).click()
    await check_refusal(dialog, fields, held)
    assert await find_accessibility_violations(page) == []

    # The session ends while the request is on its way. To sign out needs no session.
    routes = []
    if name != "sign-out":
        await dialog.locator("button[type=submit]").click()
        routes.append(await held.get())
    assert (await page.request.delete(f"http://127.0.0.1:{lb.port}/lb/session")).ok
    for route in routes:
        await route.continue_()

    # The sign-in opens above the dialog, and follows the same rules, except that it cannot be cancelled.
    await expect(sign_in).to_be_visible()
    for _ in range(3):
        await page.keyboard.press("Escape")
    await check_refusal(sign_in, {"token": lb.admin_token}, held)
    await page.keyboard.press("Enter")
    await (await held.get()).continue_()
    await expect(sign_in).to_have_count(0)
    await expect_input(dialog, fields)

    # The page sends the request again.
    if name == "sign-out":
        await dialog.locator("button[type=submit]").click()
    await (await held.get()).continue_()
    await page.unroute_all()
    await expect(dialog).to_be_hidden()
    await expect(sign_in if name == "sign-out" else page.locator("#outcomes .good")).to_be_in_viewport(
        ratio=1
    )

    await page.goto("about:blank")
    assert all(re.search("401|409", complaint) for complaint in complaints), complaints
    complaints.clear()


async def test_outcome_appears_after_the_dialog_was_closed(page, lb, complaints):
    await open_dashboard(page, lb)
    held = await hold_changes(page)
    await action_button(page, "add").click()
    await page.get_by_label("Hostnames").fill("my server")
    await expect(page.locator("dialog[open] button[type=submit]")).to_be_enabled()
    await page.keyboard.press("Enter")

    route = await held.get()
    await expect(page.get_by_label("Hostnames")).not_to_be_editable()

    # An addition that costs nothing has nothing to announce.
    await expect(page.locator("dialog[open] p:not(:empty)")).to_have_count(0)
    await page.keyboard.press("Escape")
    await expect(page.locator("#outcomes .doing")).to_be_in_viewport(ratio=1)

    await route.continue_()
    await page.unroute_all()
    await expect(page.locator("#outcomes .bad")).to_contain_text("my server")
    assert await find_accessibility_violations(page) == []
    assert ["400" in complaint for complaint in complaints] == [True]
    complaints.clear()


async def test_sign_in_returns_if_the_browser_closes_it(page, lb):
    await page.goto(f"http://127.0.0.1:{lb.port}/lb/")
    await page.get_by_label("Admin token").fill(lb.admin_token)
    await page.get_by_role("dialog").evaluate("dialog => dialog.close()")

    await confirm_dialog(page)
    await expect_connection(page, "live")


@pytest.mark.parametrize("is_dialog_open", [True, False])
async def test_focus_stays_in_the_table_when_its_row_is_removed(page, lb, is_dialog_open):
    wait_for_deployment(lb)
    assert lb.call("POST", "/add", {"n": 1, "hostnames": ["green"]}).status == 200
    await open_dashboard(page, lb)
    button = replica_row(page, "green").locator("[data-act=remove]")
    await expect(button).to_be_visible()
    await button.focus()
    await expect(button).to_be_focused()
    if is_dialog_open:
        await button.press("Enter")
        await expect(page.locator(".forecast")).to_contain_text("green")

    assert lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["green"]}).status == 200
    await expect(button).to_have_count(0)
    await page.keyboard.press("Escape")
    await expect(page.get_by_role("region", name="Replica table")).to_be_focused()


async def test_forecast_follows_the_input(page, lb):
    wait_for_deployment(lb)
    await open_dashboard(page, lb)
    await action_button(page, "remove").click()

    await page.get_by_label("How many").fill(str(len(lb.members())))
    await expect(page.locator(".forecast")).to_contain_text("503")
    await page.get_by_label("How many").fill("")
    await expect(page.locator(".forecast")).to_be_empty()


async def open_removal_of_newest(page, lb, hostname):
    wait_for_deployment(lb)
    assert lb.call("POST", "/add", {"n": 1, "hostnames": [hostname]}).status == 200
    await open_dashboard(page, lb)
    await action_button(page, "remove").click()
    await expect(page.locator(".forecast")).to_contain_text(hostname)


async def test_forecast_follows_the_service(page, lb):
    await open_removal_of_newest(page, lb, "first")
    await page.locator(".forecast").evaluate(WATCH_BUTTON)

    assert lb.call("POST", "/add", {"n": 1, "hostnames": ["second"]}).status == 200
    await expect(page.locator(".forecast")).to_contain_text("second")
    assert await page.evaluate("wasDisabled"), "a click that is under way must not accept the new forecast"

    await confirm_dialog(page)
    assert {"first", "second"} & {*lb.members()} == {"first"}


async def test_click_does_not_act_on_an_outdated_forecast(page, lb):
    # The page hears of no change, and learns of it only through the click.
    await page.route("**/lb/page/stream.js", drop_events)
    await open_removal_of_newest(page, lb, "named")
    await page.unroute_all()
    assert lb.call("POST", "/add", {"n": 1, "hostnames": ["newer"]}).status == 200

    await page.locator("dialog[open] button[type=submit]").click()
    await expect(page.locator(".refusal")).to_contain_text("changed")
    await expect(page.locator(".forecast")).to_contain_text("newer")
    assert {"named", "newer"} <= {*lb.members()}

    await confirm_dialog(page)
    assert {"named", "newer"} & {*lb.members()} == {"named"}


async def test_cancel_during_the_last_check_sends_nothing(page, lb):
    await open_removal_of_newest(page, lb, "spared")
    changes, is_closed = await hold_changes(page), asyncio.Event()

    async def hold_check(route):
        await is_closed.wait()
        await route.continue_()

    await page.route("**/remove?check=true", hold_check)

    await page.locator("dialog[open] button[type=submit]").click()
    await page.locator(".forecast").evaluate("forecast => { window.closedForm = forecast.parentElement; }")
    await page.keyboard.press("Escape")
    is_closed.set()

    await page.wait_for_function("() => !closedForm.textContent.includes('Checking')")
    assert "Removing" not in await page.evaluate("closedForm.textContent")
    assert changes.empty()
    await page.unroute_all(behavior="ignoreErrors")


@pytest.mark.parametrize(
    ("fields", "body"), [({}, {}), ({"bake": "0", "batch": "2"}, {"bake": 0, "batch": 2})]
)
async def test_deploy_sends_only_the_pace_that_the_user_has_typed(page, lb, fields, body):
    wait_for_deployment(lb)
    await open_dashboard(page, lb)
    async with page.expect_request("**/deploy?consent=") as sent:
        await run_action(page, "deploy", **fields)
    assert (await sent.value).post_data_json == body


async def test_cancelled_deployment_does_not_blame_the_commit_that_stays(page, lb):
    wait_for_deployment(lb)
    commit = {"commit": "c" * 40, "commit_subject": "Good commit"}
    assert lb.call("POST", "/lb/deploy", commit).status == 202
    wait_for_deployment(lb)
    assert lb.call("POST", "/lb/deploy", {**commit, "env": {"ONLY": "1"}, "bake": 600}).status == 202
    assert lb.call("DELETE", "/lb/deploy").status == 202

    await open_dashboard(page, lb)
    await expect(page.locator("#deployment-text")).to_contain_text("ONLY added) was rolled back")


async def test_rollback_names_the_commit_that_it_undoes(page, lb):
    for letter in "ab":
        wait_for_deployment(lb)
        commit = {"commit": letter * 40, "commit_subject": f"Commit {letter}", "env": {"LETTER": letter}}
        assert lb.call("POST", "/lb/deploy", {**commit, "bake": 0}).status == 202
    wait_for_deployment(lb)

    await open_dashboard(page, lb)
    await action_button(page, "roll-back").click()
    await expect(page.locator(".forecast")).to_contain_text("LETTER")
    await confirm_dialog(page)
    await expect(page.locator("#deployment-text")).to_contain_text("(Commit b) was rolled back")
