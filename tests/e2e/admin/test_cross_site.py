"""Cross-site requests cannot change anything. `tests/unit/admin/test_csrf.py` covers the variants."""

from collections.abc import Iterator

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.harness import LoadBalancer

TOKEN = "sesame"
BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"}
CROSS_SITE_HEADERS = {**BROWSER, "Sec-Fetch-Site": "cross-site", "Origin": "http://evil.example"}


@pytest.fixture(scope="module", params=[("fast", TOKEN), ("asgi", "")], ids=str)
def lb(request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    lane, token = request.param
    with LoadBalancer("--lane", lane, replicas=1, env={"LB_ADMIN_TOKEN": token}) as running:
        yield running


def get_status(lb: LoadBalancer, method: str, target: str, headers: dict[str, str]) -> int:
    """Send a request with the right token, because a page may make a browser send it; return the status."""
    reply = lb.call(
        method, target, headers={"Authorization": f"Bearer {TOKEN}", **lb.admin_headers, **headers}
    )
    if reply.status == 403 and method != "HEAD":
        assert reply.json["status"] == "failure"
        assert reply.error_code is ErrorCode.CROSS_SITE_REQUEST
    return reply.status


def test_rejects_cross_site_changes(lb: LoadBalancer) -> None:
    for method, target in (
        ("GET", "/add?n=1"),
        ("GET", "/%61dd?n=1"),
        ("HEAD", "/add?n=1"),
        ("POST", "/add?n=1"),
        ("DELETE", "/rm?n=1"),
        ("POST", "/lb/not-yet"),
    ):
        assert get_status(lb, method, target, CROSS_SITE_HEADERS) == 403, (method, target)
    assert lb.members() == ["Server-1"]
    assert get_status(lb, "POST", "/lb/not-yet", {}) == 404


def test_preflight_gets_no_cors_headers(lb: LoadBalancer) -> None:
    asked = {
        **CROSS_SITE_HEADERS,
        "Access-Control-Request-Method": "DELETE",
        "Authorization": f"Bearer {TOKEN}",
    }
    reply = lb.call("OPTIONS", "/rm", None, asked)
    assert not [name for name in reply.headers if name.lower().startswith("access-control-")]


def test_allows_same_origin_and_non_browser_changes(lb: LoadBalancer) -> None:
    own = {**BROWSER, "Origin": f"http://127.0.0.1:{lb.port}"}
    assert get_status(lb, "GET", "/add?n=1&hostnames=mine", own) == 200
    assert lb.members() == ["Server-1", "mine"]
    assert get_status(lb, "GET", "/rm?n=1&hostnames=mine", {"User-Agent": "curl/8.5.0"}) == 200
    assert lb.members() == ["Server-1"]


def test_allows_cross_site_reads(lb: LoadBalancer) -> None:
    assert get_status(lb, "GET", "/rep", CROSS_SITE_HEADERS) == 200
