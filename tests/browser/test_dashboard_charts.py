"""The dashboard's charts draw each sample at the time at which the load balancer took it."""

import json

import pytest

from tests.support.browser.dashboard import visit_dashboard
from tests.support.harness import LoadBalancer

pytestmark = pytest.mark.asyncio(loop_scope="session")

RECORD_CHARTS = """async () => {
  const { Chart } = await import("/lb/page/charts.js");
  window.drawn = {};
  Chart.prototype.draw = function (data) { window.drawn[this.box.id] = data; };
}"""


async def test_stall_is_drawn_as_long_as_it_was(page):
    common = {"pause_left": 0, "answers": [0] * 5, "failures": [], "failure_count": 0, "replicas": {}}
    history = {
        "count": 4,
        "kept": 300,
        "step": 5,
        "times": [2000, 1000, 1001, 1067],  # The clock was set back after the first sample.
        "whole": [[0, rate, 0, None, None] for rate in (9, 1, 2, 150)],
    }
    sample = [0, 3, 0, None, None]
    traffic = {"count": 5, "time": 1068, "whole": sample, "recent": sample, "totals": {}, "heartbeats": {}}
    stream = "".join(
        f"event: {name}\ndata: {json.dumps(common | data)}\n\n"
        for name, data in (("history", history), ("traffic", traffic))
    )

    async def send_stream(route):
        await page.evaluate(RECORD_CHARTS)
        await route.fulfill(content_type="text/event-stream", body=stream)

    with LoadBalancer(replicas=1) as lb:
        await page.route("**/lb/events*", send_stream, times=1)
        await visit_dashboard(page, lb)
        drawn = await page.wait_for_function(
            "() => window.drawn?.['chart-rate']?.[0].at(-1) === 1068 && window.drawn['chart-rate']"
        )
        times, rates, _ = await drawn.json_value()
        await page.goto("about:blank")

    assert times == [1000, 1001, 1002, 1067, 1068]
    assert rates == [1, 2, 150, 150, 3]
