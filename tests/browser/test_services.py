"""The web pages of the sample services, used only with the mouse and the keyboard."""

import re
import sqlite3
from contextlib import closing
from urllib.parse import quote

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.support.browser.pages import check_layout_and_accessibility, in_order, new_context
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually
from tests.support.server.processes import TOKEN, run_replicas

pytestmark = pytest.mark.asyncio(loop_scope="session")

ORDINARY_TEXTS = ("東京\u3000タワー", "می\u200cخواهم", "👨\u200d👩\u200d👧", "Apollo\xa099")
"""Each has a space or a joiner that Python calls unprintable."""

FIND_OVERFLOW = """() => [...document.querySelectorAll("section *")]
  .filter((it) => it.getBoundingClientRect().right > it.closest("section").getBoundingClientRect().right)
  .map((it) => it.outerHTML)"""


@pytest.fixture(scope="module")
def likes(chromium):
    """The tests share each service, so each test uses its own names."""
    with LoadBalancer("--config", "server/likes/fleet.toml", env={"WAIT": "60"}) as lb:
        yield lb


@pytest.fixture(scope="module")
def ratings(chromium):
    with LoadBalancer(
        "--config", "server/ratings/fleet.toml", "--env", "SAMPLE_FILMS=off", env={"WAIT": "60"}
    ) as lb:
        yield lb


@pytest.fixture
def bookings(chromium, tmp_path):
    env = {"DATABASE_URL": f"sqlite:///{tmp_path}/bookings.sqlite3", "REQUEST_TIMEOUT": "60"}
    with LoadBalancer("--config", "server/bookings/fleet.toml", replicas=2, env=env) as lb:
        yield lb


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser):
    """A page that fails the test on a script error. Refused requests are a part of these tests."""
    errors = []
    async with await new_context(browser) as context:
        context.on("weberror", lambda error: errors.append(error.error))
        yield await context.new_page()
    assert errors == []


@pytest_asyncio.fixture(loop_scope="session", params=[1366, 390])
async def name(request, page):
    """Run the test at two widths. Return a name of 100 characters, with markup, that differs between them."""
    await page.set_viewport_size({"width": request.param, "height": 800})
    return f"""<img src=x> "AC/DC's" 5% #{request.param}?""".ljust(100, "W")


async def open_page(page, server, fragment=""):
    await page.goto(f"http://127.0.0.1:{server.port}/{fragment}")
    await expect(page.locator("#source")).not_to_be_empty()


async def type_into(page, selector, text):
    await page.locator(selector).click()
    await page.keyboard.press("Control+A")
    await page.keyboard.type(text)


def isolate(text):
    """Return a user's text as a sentence has it: between the marks that keep its direction to itself."""
    return f"\u2068{text}\u2069"


def button(parent, label):
    return parent.get_by_role("button", name=label, exact=True)


def card(page, replica):
    return page.locator(f'.cards [data-replica="{replica}"]')


def record_updates(page):
    """Return a dictionary that gets the method of each update. Retries have the same key, and count once."""
    updates = {}

    def record(request):
        if request.method != "GET":
            updates[request.headers["idempotency-key"]] = request.method

    page.on("request", record)
    return updates


async def double_click_slowly(control, effect):
    """Click, wait until the page shows `effect`, and only then complete the double click."""
    await control.click()
    await effect
    await control.page.mouse.down(click_count=2)
    await control.page.mouse.up(click_count=2)


async def check_page(page):
    width = page.viewport_size["width"]
    assert await page.evaluate("document.documentElement.scrollWidth") <= width
    assert await page.evaluate(FIND_OVERFLOW) == []
    await expect(page.locator("img")).to_have_count(0)

    # This check chooses its own widths, so once is enough.
    if width == 1366:
        await check_layout_and_accessibility(page)

    await button(page, "Theme").dblclick()
    await expect(page.locator("html")).to_have_css("color-scheme", "dark")


async def test_rate_films(ratings, page, name):
    updates = record_updates(page)
    await open_page(page, ratings)
    await type_into(page, "#user", name)
    film = page.locator('[data-key="Face/Off"]')

    for label, rating in (("4 stars", "4"), ("Half a star less, −½", "3.5"), ("Half a star more, +½", "4")):
        await double_click_slowly(button(film, label), expect(film).to_have_attribute("data-rating", rating))
        await expect(film.locator(".average b")).to_have_text(f"{float(rating):.1f}")

    # The keyboard keeps its place while the list refreshes.
    await page.keyboard.press("Shift+Tab")
    await page.keyboard.press("Enter")
    await expect(film.locator(".average b")).to_have_text("5.0")
    await expect(button(film, "5 stars")).to_be_focused()

    await button(page, "Your ratings").dblclick()
    await expect(page.locator("#films h3")).to_have_text(["Face/Off"])
    await button(film, "Remove your rating").dblclick()
    await expect(film).to_have_count(0)

    await button(page, "All films").dblclick()
    await type_into(page, "#search", name)
    await expect(page.locator("#films h3")).to_have_text([name])
    await button(page, "2 stars").dblclick()
    await expect(page.locator(".average b")).to_have_text("2.0")

    stored = await page.request.get(f"http://127.0.0.1:{ratings.port}/ratings/{quote(name, safe='')}")
    assert (await stored.json())["message"]["ratings"] == [{"movie": name, "rating": 2}]
    assert [*updates.values()] == ["PUT"] * 4 + ["DELETE", "PUT"]
    await check_page(page)


async def test_search_imported_titles(page, tmp_path):
    (tmp_path / "ratings").write_text("7::42::3::900000000\n")
    (tmp_path / "movies").write_text("".join(f"{id}::Café {id}, The::Drama\n" for id in range(70)))
    files = {"RATINGS_FILE": str(tmp_path / "ratings"), "MOVIES_FILE": str(tmp_path / "movies")}

    with run_replicas("ratings", 1, **files) as (replica,):
        await open_page(page, replica)
        await button(page, "Show more").dblclick()
        await expect(page.locator("#films li")).to_have_count(40)

        await type_into(page, "#search", "the cafe 42")
        await expect(page.locator("#films h3")).to_have_text(["Café 42, The"])
        await button(page, "5 stars").first.click()
        await expect(page.locator(".average b")).to_have_text("4.0")

        # A word of a known title offers no duplicate, and a new title with the same word does.
        await type_into(page, "#search", "cafe 41")
        await expect(page.locator("#films h3")).to_have_text(["Café 41, The"])
        await type_into(page, "#search", "cafe 41 (2020)")
        await expect(page.locator("#films h3")).to_have_text(["cafe 41 (2020)"])

        await expect(page.locator("#dashboard")).to_be_hidden()
        assert replica.send("GET", "/movies/42").json["message"]["count"] == 2
        assert replica.send("GET", "/movies?limit=501").status == 400


async def test_like_topics(likes, page, name):
    updates = record_updates(page)
    await open_page(page, likes)
    await page.get_by_role("link", name="New York").dblclick()
    await expect(page.locator("#topic")).to_have_text("New York")

    await type_into(page, "#name", name)
    await button(page, "Show").dblclick()
    await expect(page.locator("#topic")).to_have_text(name)

    for label, clicks, count in (("Like", 5, "5"), ("Like 20 times", 2, "25"), ("Take one back", 2, "23")):
        await button(page, label).click(click_count=clicks)
        await expect(page.locator("#count")).to_have_text(count)
    await expect(page.locator("#topics [aria-current]")).to_have_text(f"{name}23")

    statuses = {"Cut off": "cut off", "Overload": "overloaded", "Take offline": "offline", "Heal": "active"}
    for label, status in statuses.items():
        await button(card(page, "Server-2"), label).dblclick()
        await expect(card(page, "Server-2")).to_have_attribute("data-status", status)

    assert [*updates.values()] == ["POST"] * 25 + ["DELETE"] * 2 + ["PUT"] * 4
    assert likes.call("GET", "/cluster/state").status == 404
    await check_page(page)


async def test_likes_accepts_any_script_and_names_a_control_character(likes, page):
    await open_page(page, likes)
    for topic in ORDINARY_TEXTS:
        await page.locator("#name").fill(topic)
        await button(page, "Show").click()
        await expect(page.locator("#count")).to_have_text("0")
        await button(page, "Like").click()
        await expect(page.locator("#count")).to_have_text("1")
        await expect(page.locator("#requests")).to_contain_text(f"Like {isolate(topic)}")

    for topic, name in (("a\x1b[2J", "U+001B"), ("a\u202eb", "U+202E RIGHT-TO-LEFT OVERRIDE")):
        response = likes.call("POST", f"/likes/{quote(topic)}")
        assert (response.status, response.json["message"].endswith(name)) == (400, True)


async def test_ratings_accepts_any_script_and_shows_none_without_a_name(ratings, page):
    await page.set_viewport_size({"width": 390, "height": 800})
    await open_page(page, ratings)
    await expect(page.locator("#films li").nth(3)).to_be_attached()
    assert await page.locator("#catalog").evaluate("box => box.scrollHeight === box.clientHeight")

    for text in ORDINARY_TEXTS:
        await page.locator("#user").fill(text)
        await page.locator("#search").fill(text)
        film = page.locator(f'[data-key="{text}"]')
        await button(film, "4 stars").click()
        await expect(film.locator(".average b")).to_have_text("4.0")
        await expect(page.locator("#requests")).to_contain_text(f"Give {isolate(text)} 4 stars")

    await page.locator("#search").fill("")
    await button(page, "Your ratings").click()
    await expect(page.locator("#total")).to_have_text("1")
    await page.locator("#user").fill("")
    await expect(page.locator("#films li")).to_have_count(0)


async def test_loser_of_the_last_seat_gets_the_title(bookings, page):
    title = " ".join(ORDINARY_TEXTS)
    assert bookings.call("PUT", "/offers/web-1", {"title": title, "capacity": 1, "price": 5}).status == 201

    async def let_a_rival_win(route):
        rival = {"offer": "web-1", "seats": 1, "customer": {"name": "Rival", "email": "rival@example.org"}}
        assert bookings.call("POST", "/bookings", rival, {"Idempotency-Key": "rival"}).status == 201
        await route.continue_()

    await page.route("**/bookings", let_a_rival_win)
    await open_page(page, bookings)
    await button(page, "Hold a seat").click()
    await expect(page.locator("#notice")).to_contain_text(f"{isolate(title)} is sold out")
    await expect(page.locator("main")).not_to_contain_text("web-1")


async def test_stored_title_with_a_control_character_can_be_raced_for(bookings, page, tmp_path):
    title = "Paris \u202eabc"
    for offer in ("a", "b"):
        assert (
            bookings.call("PUT", f"/offers/{offer}", {"title": "t", "capacity": 1, "price": 5}).status == 201
        )
    with closing(sqlite3.connect(tmp_path / "bookings.sqlite3", timeout=WAIT_TIMEOUT)) as database, database:
        database.execute("UPDATE offers SET title = ? WHERE id = 'a'", [title])

    await open_page(page, bookings)
    await button(page, "Race 20 customers").click()
    await page.locator("#race-offer").select_option("b")
    await expect(page.locator("#race-result")).to_contain_text(f"1 customer got a seat on {isolate(title)}")


async def test_offline_replica_is_invisible_to_clients(likes, page):
    await open_page(page, likes, "#offline")
    await button(card(page, "Server-3"), "Take offline").click()
    await expect(card(page, "Server-3")).to_have_attribute("data-status", "offline")
    eventually(lambda: likes.state()["Server-3"]["load"] == "draining", "Server-3 is out of rotation")

    for count in range(1, 6):
        await button(page, "Like").click()
        await expect(page.locator("#count")).to_have_text(str(count))
    await expect(page.locator('#requests [data-replica="Server-3"]')).to_have_count(0)

    await button(card(page, "Server-3"), "Heal").click()
    await expect(card(page, "Server-3")).to_have_attribute("data-status", "active")


@pytest.mark.parametrize(
    ("service", "label", "selector", "text"),
    [
        ("likes", "Like", "#count", "1"),
        pytest.param(
            "ratings", "3 stars", '[data-rating="3"] .average b', re.compile(r"\d"), marks=pytest.mark.long
        ),
        pytest.param("bookings", "Add three sample flights", ".price", "$649.50", marks=pytest.mark.long),
    ],
)
async def test_ten_tabs_move_together(request, page, service, label, selector, text):
    tabs = [page, *[await page.context.new_page() for _ in range(9)]]
    for tab in tabs:
        await open_page(tab, request.getfixturevalue(service), "#tabs")

    await button(tabs[-1], label).first.click()
    for tab in tabs:
        await expect(tab.locator(selector).first).to_have_text(text)


async def check_panel(page, replicas, vectors):
    """Check that the cards show these vectors, and that each replica's private state has the same."""
    for replica, vector in zip(replicas, vectors, strict=True):
        await expect(card(page, replica.name).locator(".vector b")).to_have_text([*map(str, vector)])

        state = replica.send("GET", "/cluster/state", **TOKEN).json["message"]
        assert [state["replica_timestamp"].get(id, 0) for id in state["members"]] == vector


async def test_panel_follows_a_partition(page):
    # The browser connects to one replica at a time, so that the test decides who gets each request.
    with run_replicas("likes", 3, WAIT="0.2") as replicas:
        first, _, third = replicas
        isolated = card(page, third.name)
        await open_page(page, third)
        await check_panel(page, replicas, [[0, 0, 0]] * 3)

        await button(isolated, "Cut off").click()
        await expect(isolated).to_have_attribute("data-status", "cut off")
        await button(page, "Like").click()
        await expect(page.locator('#requests [data-code="under_replicated"]').first).to_be_visible()
        await expect(isolated.locator(".pending")).to_have_text(in_order(1))
        await expect(page.locator("#count")).to_have_text("0")
        await check_panel(page, replicas, [[0, 0, 0], [0, 0, 0], [0, 0, 1]])

        await open_page(page, first)
        for count in ("1", "2"):
            await button(page, "Like").click()
            await expect(page.locator("#count")).to_have_text(count)
        await expect(isolated.locator(".lacks")).to_have_text(in_order(2))
        await expect(page.locator("#seen b")).to_have_text(["2", "0", "0"])
        await check_panel(page, replicas, [[2, 0, 0], [2, 0, 0], [0, 0, 1]])
        await expect(page.locator("#network .value")).to_have_text([in_order(2), in_order(2), in_order(0)])

        # A cookie belongs to all ports of a host, so the third replica learns what this browser has seen.
        await open_page(page, third)
        await expect(page.locator('#source[data-code="replica_behind"]')).to_contain_text(third.name)

        await button(isolated, "Heal").click()
        await expect(page.locator("#count")).to_have_text("3")
        await expect(page.locator("#verdict")).to_have_attribute("data-level", "good")
        await check_panel(page, replicas, [[2, 0, 1]] * 3)


async def test_pending_update_is_done_after_the_partition(page):
    await page.set_viewport_size({"width": 1366, "height": 700})
    with run_replicas("ratings", 2, WAIT="0.2", SAMPLE_FILMS="off") as (first, _):
        await open_page(page, first)
        await button(card(page, first.name), "Cut off").click()
        await expect(card(page, first.name)).to_have_attribute("data-status", "cut off")

        await button(page.locator('[data-key="Face/Off"]'), "4 stars").click()
        pending = page.locator('#requests [data-code="under_replicated"]')
        await expect(pending).to_have_count(2)
        notice, column = [await page.locator(part).first.bounding_box() for part in ("#notice p", ".column")]
        assert notice["y"] + notice["height"] <= column["y"]

        # A report from during the partition changes nothing.
        for _ in range(2):
            await page.wait_for_event("response", lambda response: "/replication" in response.url)
        await expect(pending).to_have_count(2)

        await button(card(page, first.name), "Heal").click()
        await expect(page.locator('#requests [data-code="copied"]')).to_have_count(2)
        await expect(pending).to_have_count(0)


async def test_page_shows_a_rating_on_its_way(page):
    with run_replicas("ratings", 3, WAIT="60", SAMPLE_FILMS="on") as (first, _, third):
        values = page.locator("#network .value")
        messages = f'#messages [data-to="{third.name}"]'
        await open_page(page, first)
        await expect(page.locator("#generated")).to_be_visible()

        await button(card(page, third.name), "Cut off").click()
        await expect(page.locator(".link[data-cut]")).to_have_count(2)
        await button(page.locator('[data-key="Fargo"]'), "4 stars").click()
        await expect(values).to_have_text([in_order(4), in_order(4), re.compile(r"^\D+$")])
        await expect(page.locator(f'{messages}[data-outcome="dropped"]')).to_contain_text(["Fargo"] * 2)
        await check_layout_and_accessibility(page)

        await button(card(page, third.name), "Heal").click()
        await expect(page.locator(f'{messages}[data-outcome="delivered"]')).to_contain_text("Fargo")
        await expect(page.locator(".link[data-cut]")).to_have_count(0)

        await page.reload()
        await expect(values).to_have_text([in_order(4)] * 3)

        # The browser is the same user at another port.
        await open_page(page, third)
        await expect(page.locator('[data-key="Fargo"]')).to_have_attribute("data-rating", "4")


@pytest.mark.parametrize(("service", "field"), [("ratings", "#user"), ("bookings", "#email")])
async def test_two_browsers_are_two_users(request, browser, page, service, field):
    async with await new_context(browser) as other:
        names = []
        for tab in (page, page, await other.new_page()):
            await open_page(tab, request.getfixturevalue(service))
            names.append(await tab.locator(field).input_value())

    assert names[0] == names[1] != names[2]


async def test_page_shows_who_refused_and_who_served(page):
    options = ("--config", "server/ratings/fleet.toml", "--eject-after", "0", "--load-factor", "0")
    with LoadBalancer(*options, "--env", "SAMPLE_FILMS=off") as lb:
        owner = lb.call("GET", "/movies").headers["X-Served-By"]
        await open_page(page, lb)
        await button(card(page, owner), "Cut off").click()
        await expect(card(page, owner)).to_have_attribute("data-status", "cut off")

        film = page.locator('[data-key="Face/Off"]')
        await button(film, "4 stars").click()
        await expect(film).to_have_attribute("data-rating", "4")

        await page.reload()
        await expect(film.locator(".average b")).to_have_text("4.0")
        served = page.locator(f'#requests li:not([data-code], [data-replica="{owner}"])')
        await expect(served.locator("[data-refused-by]")).to_have_attribute("data-refused-by", owner)


async def test_page_links_to_the_dashboard(likes, page):
    await open_page(page, likes)
    await page.get_by_role("link", name="Dashboard").click()
    await expect(page).to_have_url(re.compile("/lb/"))


async def test_page_works_without_the_browsers_storage(ratings, page):
    await page.add_init_script("Object.defineProperty(window, 'localStorage', {get() { throw Error() }})")
    await open_page(page, ratings)
    await type_into(page, "#user", "Grace")
    await button(page, "Your ratings").click()
    await expect(page.locator("#total")).to_have_text("0")


async def test_page_says_when_a_script_is_missing(likes, page):
    await page.route("**/page/dom.js", lambda route: route.abort())
    await page.goto(f"http://127.0.0.1:{likes.port}/page")
    await expect(page.get_by_role("alert")).to_be_visible()


async def test_page_draws_a_miss_a_hit_and_an_invalidation(bookings, page, name):
    await open_page(page, bookings)
    await button(page, "Add three sample flights").click()
    await button(page, "Hold a seat").first.click()
    await expect(page.locator('#network [data-copy="empty"]')).to_have_count(2)

    async def look_up():
        async with page.expect_response(lambda response: "x-cache" in response.headers) as lookup:
            await button(page, "Look up").click()
        return (await lookup.value).headers

    node = (await look_up())["x-served-by"]
    holder = page.locator(f'#network [data-holder="{node}"]')
    await expect(page.locator('#network [data-kind="miss"] .arrow')).to_have_count(2)
    await expect(holder.locator(".copy")).to_have_text(in_order(1))
    await expect(page.locator('#network [data-copy="empty"]')).to_have_count(1)

    # A busy node may distrust its cache, so the page is compared with what the node has said.
    kind, arrows = ("hit", 1) if (await look_up())["x-cache"] == "hit" else ("overdue", 2)
    await expect(page.locator(f'#network [data-kind="{kind}"] .arrow')).to_have_count(arrows)

    await button(page, "Confirm").click()
    await expect(holder).to_have_attribute("data-copy", "dropped")
    await expect(page.locator("#database .copy")).to_have_text(in_order(2))
    await expect(page.locator('#network [data-kind="written"] .arrow')).to_have_count(2)
    await expect(page.locator("#messages li").first).to_have_attribute("data-kind", "invalidated")
    await check_page(page)

    # A node that is gone leaves the drawing.
    assert bookings.call("DELETE", "/rm", {"n": 1, "hostnames": [node]}).status == 200
    await expect(holder).to_have_count(0)
    await expect(page.locator("#network [data-holder]")).to_have_count(1)


async def test_book_seats_and_race(bookings, page, name, tmp_path):
    updates = record_updates(page)
    await open_page(page, bookings)
    offers, newest = page.locator(".offer"), page.locator(".booking").first
    await double_click_slowly(button(page, "Add three sample flights"), expect(offers).to_have_count(3))

    for selector, text in {"#name": name, "#title": name, "#capacity": "2", "#price": "1649.5"}.items():
        await type_into(page, selector, text)
    await button(page, "Add offer").dblclick()
    await expect(offers.last.locator("h3")).to_have_text(name)
    await expect(offers.last.locator(".price")).to_have_text("$1,649.50")

    await double_click_slowly(button(offers.last, "Hold a seat"), expect(newest).to_be_visible())
    await expect(newest.locator(".badge")).to_have_text(re.compile(r"1\d:\d\d"))
    await expect(newest.locator(".badge")).not_to_have_text(await newest.locator(".badge").inner_text())
    await double_click_slowly(
        button(newest, "Confirm"), expect(newest).to_have_attribute("data-state", "confirmed")
    )

    async with page.expect_response(lambda response: "x-cache" in response.headers) as lookup:
        await button(newest, "Look up").dblclick()
    node = (await lookup.value).headers["x-served-by"]
    await expect(page.locator("#requests [data-cache]")).to_have_attribute("data-replica", node)

    # A hold that expires frees its seat, and so does a cancellation.
    await button(offers.last, "Hold a seat").dblclick()
    await expect(button(offers.last, "Sold out")).to_be_disabled()
    with closing(
        sqlite3.connect(tmp_path / "bookings.sqlite3", timeout=WAIT_TIMEOUT, isolation_level=None)
    ) as database:
        database.execute("UPDATE bookings SET expires_at = booked_at WHERE state = 'held'")
    await expect(newest).to_have_attribute("data-state", "expired")
    await button(page, "Cancel").last.dblclick()
    await expect(offers.last.locator(".seats")).to_have_text(in_order(2, 2))

    # Five customers get a seat and 15 do not, at two nodes.
    await button(page, "Race 20 customers").dblclick()
    await expect(page.locator("#race-result")).to_have_text(in_order(5, 15, 2))
    assert bookings.call("GET", "/offers/sample-1").json["message"]["left"] == 0
    await check_page(page)

    await page.reload()
    await button(page, "Undo").dblclick()
    await expect(offers.first.locator(".seats")).to_have_text(in_order(5, 5))
    assert [*updates.values()] == ["PUT"] * 4 + ["POST"] * 3 + ["DELETE"] + ["POST"] * 20 + ["DELETE"] * 5
