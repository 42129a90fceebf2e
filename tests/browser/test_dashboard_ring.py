"""The pictures of the hash ring mark the replica that really responds."""

import asyncio

import pytest
from playwright.async_api import Page, expect

from analysis.harness.chromium import TOLERANT_HEARTBEATS
from loadbalancer.routing.ring import PRESETS
from tests.support.browser.dashboard import open_dashboard
from tests.support.harness import LoadBalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")

KEYS = [f"user-{number}" if number % 2 else str(number) for number in range(100)]

FIND_MARKED_REPLICAS = """async (key) => {
  const way = document.getElementById("key-place");
  const isShown = new Promise((resolve) => {
    const observer = new MutationObserver(() => way.dataset.key === key && resolve(observer));
    observer.observe(way, { attributes: true });
  });
  document.getElementById("key").value = key;
  document.getElementById("key-form").requestSubmit();
  (await isShown).disconnect();

  const underMarkers = [...document.querySelectorAll(".ring svg .key")].map((marker) => {
    const tip = new DOMPoint(0, 4).matrixTransform(marker.transform.baseVal.consolidate().matrix);
    const arcs = [...marker.ownerSVGElement.querySelectorAll("path[data-number]")];
    return arcs.filter((arc) => arc.isPointInFill(tip)).map((arc) => arc.dataset.number).join();
  });
  return [way.querySelector("[data-step=replica] .chip").textContent, ...underMarkers];
}"""
"""Looks a key up. Returns the replica number in the text, and that of the arc under each marker's tip."""


@pytest.mark.parametrize(
    "preset",
    [pytest.param(name, marks=pytest.mark.long) if name.startswith("classic-") else name for name in PRESETS],
)
async def test_marked_replica_is_the_one_that_responds(page: Page, preset: str) -> None:
    with LoadBalancer(*TOLERANT_HEARTBEATS, "--ring", preset) as lb:
        await open_dashboard(page, lb)
        await page.locator("#ring-magnified svg").wait_for()

        # A large ring has a marker only in the magnified part.
        marks = 2 if preset == "default" else 3
        for key in KEYS:
            response = await asyncio.to_thread(lb.call, "GET", "/home", None, {"X-Request-Id": key})
            number = response.json["message"].rpartition("-")[2]
            assert await page.evaluate(FIND_MARKED_REPLICAS, key) == [number] * marks, key

        await page.goto("about:blank")


@pytest.mark.wording
async def test_classic_ring_explains_its_differences(page: Page) -> None:
    with LoadBalancer(*TOLERANT_HEARTBEATS, "--ring", "classic", "--load-factor", "0") as lb:
        await open_dashboard(page, lb)
        await expect(page.locator("[data-step=next] dt")).to_have_text("If that one is down")

        await asyncio.to_thread(lb.call, "DELETE", "/rm", {"n": 1, "hostnames": ["Server-2"]})
        await expect(page.locator("#ring-changes .probing")).to_be_visible()
        await page.goto("about:blank")
