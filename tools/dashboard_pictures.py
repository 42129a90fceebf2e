"""Takes the manual's pictures of the dashboard. Run it with `make pictures`; it needs Chromium and port 5000.

The pictures show the sample under light traffic, just after the `/add` of the README. The recording shows the
playground in real time, while a replica crashes and is replaced.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO
from itertools import pairwise
from pathlib import Path

from PIL import Image
from playwright.sync_api import Page, expect, sync_playwright

from analysis.harness.chromium import CHROMIUM_ARGUMENTS, TOLERANT_HEARTBEATS, find_chromium
from analysis.harness.load_balancer import LoadBalancer

DOCS = Path(__file__).parent.parent / "docs"

PORT = 5000
"""The port of the README's commands. The pictures show it."""

REQUESTS_PER_SECOND = 20

SECONDS_BEFORE_ADD, SECONDS_AFTER_ADD = 30, 12
"""How long requests are sent, so that the charts have something to show."""

FRAME_SECONDS = 0.15
MAX_RECOVERY_SECONDS = 20
MAX_RECORDING_BYTES = 1_000_000


class Recording:
    """Collects screenshots of the playground, and saves them as a GIF."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._box = page.locator("#playground").bounding_box()
        self._frames: list[Image.Image] = []
        self._times: list[float] = []

    def record(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            self._times.append(now)
            self._frames.append(Image.open(BytesIO(self._page.screenshot(clip=self._box))).convert("RGB"))
            time.sleep(max(0, now + FRAME_SECONDS - time.monotonic()))

    def save(self, path: Path) -> None:
        # With one palette for all frames, each frame stores only the pixels that have changed.
        samples = self._frames[::4]
        width, height = samples[0].size
        sheet = Image.new("RGB", (width, height * len(samples)))
        for index, frame in enumerate(samples):
            sheet.paste(frame, (0, index * height))
        palette = sheet.quantize(255, Image.Quantize.MAXCOVERAGE)

        first, *rest = [frame.quantize(palette=palette, dither=Image.Dither.NONE) for frame in self._frames]
        durations = [round(1000 * (after - before)) for before, after in pairwise(self._times)]
        first.save(path, save_all=True, append_images=rest, duration=[*durations, 1500], loop=0)


def record_crash(page: Page, lb: LoadBalancer) -> None:
    page.goto(f"http://127.0.0.1:{lb.port}/lb/")
    page.click("#playground-send")
    page.wait_for_timeout(25_000)  # The charts fill up.

    recording = Recording(page)
    recording.record(2)
    page.get_by_role("button", name="Crash Server-2").press("Enter")
    for _ in range(MAX_RECOVERY_SECONDS):
        recording.record(1)
        if page.get_attribute("#story-now", "data-kind") == "up":
            break
    else:
        sys.exit("The replica was not replaced in time. Try again when the machine is less busy.")
    recording.record(4)

    path = DOCS / "playground.gif"
    recording.save(path)
    if path.stat().st_size > MAX_RECORDING_BYTES:
        sys.exit(f"{path} has more than {MAX_RECORDING_BYTES:,} bytes. Record fewer frames.")
    print(f"Wrote {path}")


def send_traffic(page: Page, lb: LoadBalancer, seconds: int) -> None:
    for _ in range(seconds * REQUESTS_PER_SECOND):
        lb.call("GET", "/home")
        page.wait_for_timeout(1000 / REQUESTS_PER_SECOND)


def take_pictures(page: Page, lb: LoadBalancer) -> None:
    page.goto(f"http://127.0.0.1:{lb.port}/lb/")
    page.click("#playground-fold")
    page.mouse.move(0, 0)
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

    with sync_playwright() as playwright:
        # Text without coloured edges needs fewer colours of the GIF's palette.
        arguments = [*CHROMIUM_ARGUMENTS, "--disable-lcd-text"]
        browser = playwright.chromium.launch(executable_path=chromium, args=arguments)

        for take, width in ((record_crash, 1280), (take_pictures, 1366)):
            lb = LoadBalancer("--backend", "process", "--port", str(PORT), *TOLERANT_HEARTBEATS)
            lb.port = PORT
            with lb, browser.new_page(viewport={"width": width, "height": 850}) as page:
                take(page, lb)


if __name__ == "__main__":
    main()
