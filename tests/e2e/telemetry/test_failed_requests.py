"""`/lb/events` reports response counts and failed requests, in both lanes and with proxy processes."""

import http.client
import json
from collections.abc import Iterator
from typing import Any

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command

VARIANTS = {"fast": (), "asgi": ("--lane", "asgi"), "workers": ("--workers", "2")}


@pytest.fixture(scope="module", params=VARIANTS)
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    options = ("--command", replica_command("scripted"), "--eject-after", "0", *VARIANTS[request.param])
    with LoadBalancer(*options, replicas=1) as running:
        if request.param == "workers":
            running.wait_for(LogCode.WORKERS_READY)
        yield running


def get_history_event(lb: LoadBalancer) -> dict[str, Any]:
    """Return the first event that contains the traffic history."""
    connection = http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)
    connection.request("GET", "/lb/events?traffic=true", headers=lb.admin_headers)
    response = connection.getresponse()
    try:
        while response.readline() != b"event: history\n":
            pass
        event: dict[str, Any] = json.loads(response.readline().removeprefix(b"data: "))
        return event
    finally:
        connection.close()


def make_script_header(response: bytes) -> dict[str, str]:
    return {"X-Say": response.hex()}


def test_reports_failed_requests_without_queries(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/fine?a=1").status == 200
    assert (
        lb.call(
            "GET", "/gone", headers=make_script_header(b"HTTP/1.1 404 X\r\nContent-Length: 0\r\n\r\n")
        ).status
        == 404
    )
    broken = make_script_header(b"HTTP/1.1 500 X\r\nContent-Length: 0\r\n\r\n")
    assert lb.call("POST", "/broken?secret=1", b"x", broken).status == 500
    # Failures are numbered as they are reported, and the next request may reach another proxy process.
    eventually(lambda: len(get_history_event(lb)["failures"]) == 1, "the first failure is reported")
    assert lb.call("GET", "/garbled?secret=1", headers=make_script_header(b"no HTTP\r\n\r\n")).status == 502

    def all_told() -> bool:
        event = get_history_event(lb)
        return (len(event["failures"]), sum(event["answers"])) == (2, 4)

    eventually(all_told, "the requests are told, also by workers that report later")
    event = get_history_event(lb)
    found = [
        (failure["number"], failure["method"], failure["path"], failure["status"])
        for failure in event["failures"]
    ]
    assert sorted(found, key=lambda failure: failure[3]) == [
        (found[0][0], "POST", "/broken", 500),
        (found[1][0], "GET", "/garbled", 502),
    ]
    assert {failure["replica"] for failure in event["failures"]} == {"Server-1"}
    assert event["answers"] == [0, 1, 0, 1, 2], "from 1xx to 5xx"
