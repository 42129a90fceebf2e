"""The dashboard's playground, with real clicks on the real sample."""

import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.browser.dashboard import (
    action_button,
    expect_success,
    expect_totals_of_metrics,
    open_dashboard,
    run_action,
)
from tests.support.browser.pages import check_controls_are_reachable, check_layout_and_accessibility, in_order
from tests.support.harness import LoadBalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture(scope="module")
def lb(chromium):
    # On a busy machine, the load bound would move users, and a stalled page would lose its session.
    sample = LoadBalancer("--backend", "process", "--load-factor", "0", "--max-fail-count", "2")
    sample.change("loadbalancer.platform.playground.session", IDLE_SECONDS=300, EXPERIMENT_IDLE_SECONDS=300)
    sample.change("loadbalancer.platform.playground.experiment", REQUESTS=200)

    # On a fast machine, two calls of `/add` would count as one change.
    sample.change("loadbalancer.fleet.ring_history", MERGE_SECONDS=0)
    with sample:
        yield sample


@pytest_asyncio.fixture(autouse=True, loop_scope="session")
async def traffic(page, lb):
    await page.set_viewport_size({"width": 1366, "height": 768})
    await open_dashboard(page, lb)
    await page.locator("#playground-send").click()
    await expect(page.locator("#playground-send")).not_to_have_class(re.compile("primary"))
    await expect(page.locator("[data-user]")).to_have_count(12)
    yield

    # A reset would start new replicas after every test.
    assert (
        lb.call(
            "POST", "/lb/playground", {"sending": False, "policy": None, "ring": None, "bounded": None}
        ).status
        == 200
    )
    for hostname in lb.members():
        assert lb.call("POST", "/lb/playground/faults", {"hostname": hostname, "fault": "none"}).status == 200


def fault_button(page, hostname, fault):
    return page.locator(f"[data-lane={hostname}] [data-fault={fault}]")


def stretch(page, time):
    return page.locator(f"#user-stretch [data-time={time}]")


async def expect_step(page, kind):
    await expect(page.locator("#story-now")).to_have_attribute("data-kind", kind)


async def expect_users_at_their_owners(page, lb):
    for user in await page.locator("[data-user]").all_inner_texts():
        owner = lb.call("GET", f"/lb/ring?key={user}").json["message"]["key"]["order"][0]
        await expect(page.locator(f"[data-lane={owner}] [data-user={user}]")).to_be_visible()

        number = str(lb.state()[owner]["number"])
        await expect(page.locator(f"#user-ring [data-key={user}]")).to_have_attribute("data-owner", number)


async def test_crash_add_and_remove_lose_no_request(page, lb):
    pid = lb.pid("Server-2")
    users = await page.locator("[data-lane=Server-2] [data-user]").all_inner_texts()
    await fault_button(page, "Server-2", "crash").click()
    await expect_step(page, "up")
    assert lb.pid("Server-2") != pid

    # A page that connects again gets the past events, and must not tell them anew.
    story = await page.locator(".story").inner_html()
    await open_dashboard(page, lb)
    await expect_step(page, "up")
    assert await page.locator(".story").inner_html() == story

    # The ring still shows whom the crash has moved, although the replacement has taken them back.
    framed = await page.locator("#user-ring [data-key]:has(.halo) > text").all_text_contents()
    assert sorted(framed) == sorted(users) != []
    await expect(page.locator("#user-ring")).to_contain_text(re.compile(r"\d\d:\d\d:\d\d"))
    await expect(page.locator("#user-moves")).to_contain_text(
        in_order("Server-2", len(users), 12, "Server-2")
    )
    await expect_users_at_their_owners(page, lb)

    # The magnifier follows one of them, past the crossed-out virtual servers of the crashed replica.
    followed = await page.locator("#user-ring [aria-pressed=true]").get_attribute("data-key")
    assert followed in users
    _, successor, _ = lb.call("GET", f"/lb/ring?key={followed}").json["message"]["key"]["order"]
    await expect(stretch(page, "earlier").locator("p")).to_have_text(in_order(followed, successor))
    assert set(await stretch(page, "earlier").locator(".out text").all_text_contents()) == {"2"}
    await expect(stretch(page, "now")).to_have_attribute("data-owner", "2")
    await expect(stretch(page, "now").locator(".out")).to_have_count(0)

    for action in ("add", "remove"):
        await run_action(page, action, n="1", hostnames="blue")
        await expect_success(page)
        await expect_users_at_their_owners(page, lb)
        await expect(page.locator("#playground")).to_be_in_viewport(ratio=1)

    await page.locator("#playground-send").click()
    await expect(page.locator("#playground-send")).to_have_class(re.compile("primary"))
    await expect(page.locator("#playground-waiting")).to_have_text("0")
    await expect(page.locator("#playground-failed")).to_have_text("0")
    await expect_totals_of_metrics(page, lb)


async def test_added_virtual_servers_appear_between_the_old_ones(page, lb):
    async def read_places(time):
        script = "pins => pins.map(pin => [pin.textContent, pin.querySelector('circle').cx.baseVal.value])"
        return dict(await stretch(page, time).locator(".pin").evaluate_all(script))

    # The second change makes sure that the replica does not count as one that returns.
    for hostname in ("green", "red"):
        assert lb.call("POST", "/add", {"n": 1, "hostnames": [hostname]}).status == 200
    await expect(stretch(page, "earlier")).to_contain_text("red joined")
    earlier, now = await read_places("earlier"), await read_places("now")
    assert lb.call("DELETE", "/rm", {"n": 2, "hostnames": ["green", "red"]}).status == 200

    assert len(earlier) == 6
    assert earlier.items() < now.items()
    assert list(now.values()) == sorted(set(now.values()))
    await expect(page.locator("#user-ring .pin circle")).to_have_count(0)


async def test_click_or_key_chooses_the_magnified_user(page):
    await page.locator("[data-user=kim]").click()
    await expect(stretch(page, "now")).to_contain_text("kim")

    pin = page.locator("#user-ring [data-key=leo]")
    await pin.press("Enter")
    await expect(stretch(page, "now")).to_contain_text("leo")
    await expect(stretch(page, "now")).to_have_attribute("data-owner", await pin.get_attribute("data-owner"))
    await expect(pin).to_be_focused()

    await pin.press("Enter")
    await expect(pin).to_have_attribute("aria-pressed", "false")


async def test_magnifier_says_that_the_load_bound_has_moved_a_request(page, lb):
    assert lb.call("POST", "/lb/playground", {"bounded": True, "rate": 100}).status == 200
    await fault_button(page, "Server-3", "slow").click()
    await expect(page.locator("[data-detour=load_bound]")).to_contain_text("Server-3")
    assert lb.call("POST", "/lb/playground", {"rate": 20}).status == 200


async def expect_uncovered(part):
    await expect(part).to_be_in_viewport(ratio=0.99)
    assert await part.evaluate("""(part) => {
        const { left, right, top, bottom } = part.getBoundingClientRect();
        const x = (left + right) / 2;
        return [top + 2, bottom - 2].every((y) => part.contains(document.elementFromPoint(x, y)));
    }"""), part


@pytest.mark.parametrize("hostname", ["Server-1", "Server-3"])
async def test_phone_shows_a_replica_with_the_ring_and_the_message(page, hostname):
    await page.set_viewport_size({"width": 375, "height": 667})
    crash = fault_button(page, hostname, "crash")
    await crash.click()
    await expect_step(page, "up")

    if hostname == "Server-1":  # It is on the first screen.
        await page.evaluate("scrollTo(0, 0)")
    else:  # If Playwright has to repeat a click, it scrolls the button to an edge of the screen.
        await crash.evaluate("button => button.scrollIntoView({ block: 'center' })")

    lane = page.locator(f"[data-lane={hostname}]")
    for part in (crash, lane.locator(".health"), page.locator("#user-ring"), page.locator("#story-now")):
        await expect_uncovered(part)


async def test_phone_shows_the_whole_introduction(page):
    await page.set_viewport_size({"width": 375, "height": 667})

    # Earlier tests have left sentences, so the introduction is drawn and measured before the next poll.
    is_cut_off = await page.evaluate("""async () => {
        const base = document.querySelector("script[type=module]").src;
        const { showStory } = await import(new URL("playground-story.js", base));
        showStory([], [], "", false);
        const boxes = document.querySelectorAll("#story-before, #story-before li");
        return [...boxes].map((b) => b.scrollWidth > b.clientWidth || b.scrollHeight > b.clientHeight);
    }""")
    assert is_cut_off == [False] * 4


async def test_long_list_of_moves_is_not_cut_off(page):
    hostnames = "a-replica-with-a-long-name, another-replica-with-a-long-name, a-third-one"
    for action in ("add", "remove"):
        await run_action(page, action, n="3", hostnames=hostnames)
        await expect_success(page)

    moves = page.locator("#user-moves")
    await expect(moves).to_contain_text("left")
    assert await moves.evaluate("box => box.scrollHeight === box.clientHeight")


async def test_freeze_and_heal_with_the_keyboard(page):
    await fault_button(page, "Server-1", "freeze").press("Enter")
    await expect(page.locator("[data-lane=Server-1] [data-result=m]").first).to_be_visible()
    await expect_step(page, "up")
    await expect(page.locator("[data-lane=Server-1] .queue i").first).to_be_visible()
    await expect(page.locator("#story-before .wait")).to_contain_text(re.compile(r"Server-1 \(\d+ s.* 60 s"))
    await expect(fault_button(page, "Server-1", "freeze")).to_be_focused()
    await expect(page.locator("#journal .warn[data-event=load]").first).to_contain_text("heartbeats")

    for key in ("Tab", "Tab", "Tab", "Enter"):
        await page.keyboard.press(key)
    await expect(fault_button(page, "Server-1", "none")).to_be_disabled()
    await expect_step(page, "up")


async def test_policy_and_reset(page):
    await fault_button(page, "Server-3", "slow").click()
    await page.locator("#playground-policy").select_option("round-robin")
    await expect(page.locator("#policy")).to_contain_text("round-robin")
    await expect(page.locator("#user-ring svg")).to_have_count(0)
    await expect(page.locator("[data-lane=Server-3] small")).to_have_text(re.compile(r"[3-9]\d\d ms"))

    await page.locator("#playground-reset").click()
    await expect(page.locator("#playground-policy")).to_have_value("consistent-hash")
    await expect(page.locator("#policy")).to_contain_text("consistent-hash")
    await expect(page.locator("[data-user], .faulty")).to_have_count(0)
    await expect_step(page, "")


async def test_all_replicas_fail_in_a_learners_words(page, lb):
    for hostname in lb.members():
        await fault_button(page, hostname, "fail").click()

    await expect_step(page, "outage")
    await expect(page.locator("#story-next")).to_contain_text("Heal")
    await expect(page.locator("#verdict-text")).to_contain_text("playground")
    await expect(page.locator("#problems li")).to_have_count(0)

    await page.locator("#playground-reset").click()
    await expect_step(page, "")


async def test_experiment_opens_with_its_ring_and_explains_the_policy(page):
    await page.locator("#playground-view").click()
    await expect(page.locator("#runs .preview svg")).to_be_visible()
    await expect(page.locator("#story-next")).to_contain_text("classic")

    await page.locator("#playground-ring").select_option("classic")
    await expect(page.locator("#runs .preview svg circle")).to_have_count(27)

    await page.locator("#playground-policy").select_option("round-robin")
    await expect(page.locator("#experiment-note")).to_contain_text("round-robin")
    await expect(page.locator("#runs svg")).to_have_count(0)


async def test_runs_of_the_experiment_stay_side_by_side(page):
    await page.locator("#playground-view").click()
    for number, ring in enumerate(("classic", "default"), start=1):
        await page.locator("#playground-ring").select_option(ring)
        await page.locator("#playground-run").click()
        await expect(page.locator(f"[data-run='{number}'][data-state=done] h3")).to_contain_text(ring)

    await expect(page.locator("[data-run='1'] svg circle")).to_have_count(27)
    assert sum(map(int, await page.locator("#runs .requests").all_inner_texts())) == 400
    await expect(page.locator("#playground")).to_be_in_viewport(ratio=1)
    await check_layout_and_accessibility(page)


async def test_run_blocks_the_controls_and_its_result_replaces_a_refusal(page, lb, complaints):
    # The paused requests keep the run from ending.
    await page.locator("#playground-view").click()
    await page.locator("#playground-ring").select_option("classic")
    assert lb.call("POST", "/lb/pause", {"seconds": 600}).status == 200
    await page.locator("#playground-run").evaluate("button => { button.click(); button.click(); }")
    await expect(page.locator("#playground-run")).to_have_text("Stop the run")
    assert complaints == []

    await page.reload()
    await expect(page.locator("#runs [data-state=running]")).to_be_visible()
    await page.locator("#playground-view").click()
    await expect(page.locator("#playground-ring")).to_be_visible()
    await expect(page.locator("#playground-ring")).to_have_value("classic")

    crash, restart = fault_button(page, "Server-1", "crash"), page.locator("[data-act=restart]").first
    controls = (crash, restart, page.locator("[data-act=remove]").first, action_button(page, "add"))
    for control in controls:
        await expect(control).to_be_disabled()

    # A click can still come between the start of a run in another tab and the next poll.
    await crash.evaluate("button => { button.ariaDisabled = false; button.click(); }")
    await expect_step(page, "refusal")
    complaints.clear()

    assert lb.call("POST", "/lb/resume").status == 200
    await expect(crash).to_be_enabled()
    assert await page.locator("#story-now").get_attribute("data-kind") != "refusal"
    for control in controls:
        await expect(control).to_be_enabled()

    await page.locator("#playground-reset").click()
    await expect_step(page, "")


async def test_playground_is_accessible_and_folds(page):
    await page.locator("#playground-send").click()
    await fault_button(page, "Server-3", "slow").click()
    await expect(page.locator(".faulty")).to_have_count(1)
    await check_layout_and_accessibility(page)
    await check_controls_are_reachable(page)

    await page.locator("#playground-fold").click()
    await page.reload()
    await expect(page.locator("#playground-fold")).to_be_visible()
    await expect(page.locator("#lanes")).to_be_hidden()
