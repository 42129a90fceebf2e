"""Takes the manual's pictures of the dashboard. Run it with `make pictures`; it needs Chromium and port 5000.

The pictures show the sample under light traffic, just after the `/add` of the README.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright

from analysis.harness.chromium import CHROMIUM_ARGUMENTS, TOLERANT_HEARTBEATS, find_chromium
from analysis.harness.load_balancer import LoadBalancer

DOCS = Path(__file__).parent.parent / "docs"

PORT = 5000
"""The port of the README's commands. The pictures show it."""

REQUESTS_PER_SECOND = 20

SECONDS_BEFORE_ADD, SECONDS_AFTER_ADD = 30, 12
"""How long requests are sent, so that the charts have something to show."""


def send_traffic(page: Page, lb: LoadBalancer, seconds: int) -> None:
    for _ in range(seconds * REQUESTS_PER_SECOND):
        lb.call("GET", "/home")
        page.wait_for_timeout(1000 / REQUESTS_PER_SECOND)


def take_pictures(page: Page, lb: LoadBalancer) -> None:
    page.goto(f"http://127.0.0.1:{lb.port}/lb/")
    send_traffic(page, lb, SECONDS_BEFORE_ADD)

    # `/add` responds when the replicas are up. A pause until then would look like an outage.
    with ThreadPoolExecutor() as executor:
        executor.submit(lb.call, "POST", "/add", {"n": 2, "hostnames": ["S4"]})
        send_traffic(page, lb, SECONDS_AFTER_ADD)
    expect(page.locator("#ring-changes")).to_contain_text("S4")

    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        send_traffic(page, lb, 2)

        path = DOCS / f"page-{scheme}.png"
        page.screenshot(path=path)
        print(f"Wrote {path}")


def main() -> None:
    chromium = find_chromium()
    if chromium is None:
        sys.exit("Chromium is not installed. On Debian, run `apt-get install chromium-headless-shell`.")

    lb = LoadBalancer("--backend", "process", "--port", str(PORT), *TOLERANT_HEARTBEATS)
    lb.port = PORT
    with lb, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=CHROMIUM_ARGUMENTS)
        take_pictures(browser.new_page(viewport={"width": 1280, "height": 796}), lb)


if __name__ == "__main__":
    main()
