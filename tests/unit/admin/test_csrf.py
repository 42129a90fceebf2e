"""Changes that a web page of another site requests are refused (W3C Fetch Metadata; RFC 6454)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from werkzeug.datastructures import Headers

from loadbalancer.admin.auth.csrf import is_mutating, reject_cross_site, require_same_origin
from loadbalancer.errors import ForbiddenError

BROWSER = ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0")
CURL = ("User-Agent", "curl/8.5.0")
HOST = ("Host", "lb.example:5000")
SAME_ORIGIN = ("Origin", "http://lb.example:5000")


def fetch_site(value: str) -> tuple[str, str]:
    return ("Sec-Fetch-Site", value)


def is_allowed(method: str, path: str, *headers: tuple[str, str]) -> bool:
    try:
        reject_cross_site(method, path, Headers([*headers]))
    except ForbiddenError:
        return False
    return True


@pytest.mark.parametrize(
    "headers",
    [
        [CURL],
        [],
        [BROWSER, fetch_site("none")],
        [BROWSER, fetch_site("same-origin")],
        [BROWSER, fetch_site("same-origin"), SAME_ORIGIN],
        [BROWSER, SAME_ORIGIN],
        [BROWSER, ("Origin", "HTTP://LB.example:5000")],
        [BROWSER, ("Origin", "https://lb.example:5000")],
    ],
)
def test_allows_same_origin_and_non_browser_requests(headers: list[tuple[str, str]]) -> None:
    assert is_allowed("GET", "/add", HOST, *headers)


@pytest.mark.parametrize(
    "headers",
    [
        [BROWSER, fetch_site("cross-site")],
        [BROWSER, fetch_site("cross-site"), SAME_ORIGIN],
        [BROWSER, fetch_site("same-site"), ("Origin", "http://other.lb.example:5000")],
        [BROWSER, fetch_site("same-site")],
        [BROWSER, fetch_site("something new")],
        [BROWSER, fetch_site("")],
        [BROWSER, fetch_site("none"), fetch_site("cross-site")],
        [BROWSER, fetch_site("same-origin"), ("Origin", "null")],
        [BROWSER, ("Origin", "null")],
        [BROWSER, ("Origin", "")],
        [BROWSER, ("Origin", "http://evil.example")],
        [BROWSER, ("Origin", "http://lb.example")],
        [BROWSER, ("Origin", "http://lb.example:5001")],
        [BROWSER, ("Origin", "http://lb.example:5000.evil.example")],
        [BROWSER, ("Origin", "http://evil.example/lb.example:5000")],
        [BROWSER, ("Origin", "http://evil.example@lb.example:5000")],
        [BROWSER, ("Origin", "file://lb.example:5000")],
        [BROWSER, ("Origin", "lb.example:5000")],
        [BROWSER, SAME_ORIGIN, ("Origin", "http://evil.example")],
        [CURL, ("Origin", "http://evil.example")],
    ],
)
def test_rejects_cross_site_requests(headers: list[tuple[str, str]]) -> None:
    assert not is_allowed("GET", "/add", HOST, *headers)


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", "/add"),
        ("DELETE", "/rm"),
        ("GET", "/add"),
        ("GET", "/rm"),
        ("HEAD", "/add"),
        ("POST", "/lb/x"),
    ],
)
def test_protects_every_mutating_route(method: str, path: str) -> None:
    assert not is_allowed(method, path, HOST, BROWSER, fetch_site("cross-site"))
    assert is_allowed(method, path, HOST, BROWSER, fetch_site("same-origin"))


@pytest.mark.parametrize(
    ("origin", "host", "own"),
    [
        ("https://lb.example", "lb.example", True),
        ("https://lb.example", "lb.example:443", True),
        ("http://lb.example", "LB.example:80", True),
        ("https://lb.example:8443", "lb.example", False),
        ("http://127.0.0.1:5000", "localhost:5000", False),
        ("http://[::1]:5000", "[::1]:5000", True),
        ("http://[::80]", "[::80]", True),
        ("http://[::80]", "[:", False),
        ("http://lb.example", "", False),
    ],
)
def test_origin_must_match_host_and_port(origin: str, host: str, own: bool) -> None:
    assert is_allowed("POST", "/add", ("Host", host), ("Origin", origin)) is own


def test_rejects_browser_get_without_origin_headers() -> None:
    """Browsers send neither header for an image over plain HTTP, whatever the site of the page is."""
    assert not is_allowed("GET", "/add", HOST, BROWSER)
    assert not is_allowed("HEAD", "/rm", HOST, BROWSER)
    assert is_allowed("POST", "/add", HOST, BROWSER), (
        "a browser sends Origin with every POST: this is a program"
    )


@pytest.mark.parametrize(
    "path", ["/rep", "/lb/replicas", "/lb/health", "/lb/events", "/lb/", "/lb/openapi.json"]
)
def test_allows_cross_site_reads(path: str) -> None:
    assert is_allowed("GET", path, HOST, BROWSER, fetch_site("cross-site"), ("Origin", "http://evil.example"))
    assert is_allowed(
        "OPTIONS", "/add", HOST, BROWSER, fetch_site("cross-site"), ("Origin", "http://evil.example")
    )


@pytest.mark.slow
@given(st.text(max_size=10), st.sampled_from(["/add", "/rm", "/rep", "/lb/deploy"]))
def test_unsafe_methods_count_as_changes(method: str, path: str) -> None:
    assert is_mutating(method, path) or method in ("GET", "HEAD", "OPTIONS")


@pytest.mark.parametrize("product", ["WindowsPowerShell/5.1.22621.2506", "PowerShell/7.5.0"])
def test_powershell_is_not_a_browser(product):
    agent = ("User-Agent", f"Mozilla/5.0 (Windows NT 10.0; en-US) {product}")
    assert is_allowed("GET", "/rm", agent)
    assert not is_allowed("GET", "/rm", agent, ("Origin", "http://other.example"))


def test_origin_of_another_site_does_not_confirm_a_session():
    with pytest.raises(ForbiddenError):
        require_same_origin("POST", "/lb/pause", Headers([HOST, ("Origin", "http://other.example")]))
