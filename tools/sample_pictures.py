"""Takes the manual's pictures of the sample services. Run it with `make pictures`; it needs Chromium."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import quote

from playwright.sync_api import Page, expect, sync_playwright

from analysis.harness.chromium import CHROMIUM_ARGUMENTS, TOLERANT_HEARTBEATS, find_chromium
from analysis.harness.load_balancer import LoadBalancer

ROOT = Path(__file__).parent.parent


def stage_ratings(page: Page, lb: LoadBalancer) -> None:
    """Rate some films while one replica is cut off."""
    page.locator("#user").fill("Ada")
    owners = {}
    for row in lb.call("GET", "/movies?limit=7").json["message"]["movies"]:
        # The path is the hash key, so it must be encoded exactly as the page does.
        path = "/ratings/Ada/" + page.evaluate("(id) => encodeURIComponent(id)", row["movie"])
        owners[row["title"]] = lb.call("GET", path).headers["X-Served-By"]

    # The list loads at once if another replica than its own is cut off.
    cut_off = max(set(owners.values()) - {lb.call("GET", "/movies").headers["X-Served-By"]})
    card = page.locator(f'.cards [data-replica="{cut_off}"]')
    card.get_by_role("button", name="Cut off").click()
    expect(card).to_have_attribute("data-status", "cut off")

    accepted = [film for film, owner in owners.items() if owner != cut_off]
    refused = [film for film, owner in owners.items() if owner == cut_off]
    for film, stars in zip([*accepted[:1], refused[0]], (5, 4), strict=False):
        page.locator("#films li", has_text=film).get_by_label(f"{stars} stars").click()
        expect(page.locator("[aria-busy]")).to_have_count(0)
    expect(page.locator("[data-refused-by]").first).to_be_visible()


def stage_likes(page: Page, lb: LoadBalancer) -> None:
    """Like some topics."""
    for topic, likes in {"dogs": 17, "Star Wars": 12, "AC/DC": 7, "New York": 4, "green tea": 2}.items():
        for _ in range(likes):
            lb.call("POST", f"/likes/{quote(topic, safe='')}")

    page.locator("#many").click()
    expect(page.locator("#count")).to_have_text("20")


def stage_bookings(page: Page, lb: LoadBalancer) -> None:
    """Book seats, let the customers race for the rest, and read a booking before and after a change."""
    page.get_by_role("button", name="Add three sample flights").click()
    for count, offer in enumerate((0, 1), start=1):
        page.get_by_role("button", name="Hold a seat").nth(offer).click()
        expect(page.locator(".booking")).to_have_count(count)

    page.get_by_role("button", name="Race 20 customers").click()
    expect(page.get_by_role("button", name="Undo")).to_be_enabled()

    for label, kind in (
        ("Look up", "miss"),
        ("Look up", "hit"),
        ("Confirm", "invalidated"),
        ("Look up", "miss"),
    ):
        page.get_by_role("button", name=label).last.click()
        expect(page.locator("#messages li").first).to_have_attribute("data-kind", kind)
    page.wait_for_timeout(1500)  # The dots arrive.


SCENES = {"ratings": stage_ratings, "likes": stage_likes, "bookings": stage_bookings}


@contextmanager
def open_scene(page: Page, name: str) -> Iterator[None]:
    """Run a sample service, and bring its page into the state that the picture shows."""
    expect.set_options(timeout=60_000)

    with TemporaryDirectory() as folder:
        options = ("--backend", "process", "--config", str(ROOT / "server" / name / "fleet.toml"))
        env = {"DATABASE_URL": f"sqlite:///{folder}/bookings.sqlite3"}

        with LoadBalancer(
            *options, *TOLERANT_HEARTBEATS, replicas=5 if name == "bookings" else 3, env=env
        ) as lb:
            page.goto(f"http://127.0.0.1:{lb.port}/page")
            SCENES[name](page, lb)

            page.mouse.move(0, 0)
            expect(page.locator("#notice")).to_be_empty()
            yield


def main() -> None:
    chromium = find_chromium()
    if chromium is None:
        sys.exit("Chromium is not installed. On Debian, run `apt-get install chromium-headless-shell`.")

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=CHROMIUM_ARGUMENTS)
        page = browser.new_page(viewport={"width": 1366, "height": 768})

        for name in SCENES:
            path = ROOT / "docs" / f"sample-{name}.png"
            with open_scene(page, name):
                page.screenshot(path=path, full_page=True)
            print(f"Wrote {path}")


if __name__ == "__main__":
    main()
