"""Errors that the load balancer generates: HTML for browsers, and JSON for other clients."""

from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.proxy.message.error_pages import prefers_html
from tests.support.harness import LoadBalancer

BROWSER = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"


@pytest.mark.parametrize(
    "accept",
    ["", "*/*", "application/json, text/html", "text/html;q=0", "text/html;q=x", "text/html;q=0.5,*/*"],
)
def test_api_clients_do_not_prefer_html(accept: str) -> None:
    assert not prefers_html(accept.encode())


def test_browsers_get_html_and_other_clients_json(lane: str, tmp_path: Path) -> None:
    """`test_generated_responses.py` also checks error pages with proxy processes."""
    (tmp_path / "lb.toml").write_text('[service.shop]\nhost = "shop.example"\nreplicas = 0')
    with LoadBalancer("--config", str(tmp_path / "lb.toml"), "--lane", lane, replicas=None) as lb:
        page = lb.call("GET", "/", None, {"Host": "shop.example", "Accept": BROWSER})
        assert (page.status, page.headers["Retry-After"], page.headers["Vary"]) == (503, "1", "Accept")
        assert page.headers.get_all("Content-Type") == ["text/html; charset=utf-8"]
        assert b"<title>503" in page.body
        assert lb.call("GET", "/", None, {"Host": "shop.example"}).json["status"] == "failure"

        stray = lb.call("POST", "/cart?key=1", b"a=1", {"Host": "Shpo.example:80"})
        assert (stray.status, stray.error_code) == (404, ErrorCode.NO_ROUTE)
        assert "shpo.example/cart" in stray.json["message"]
        assert "key=1" not in stray.json["message"]
        assert b"/&lt;b&gt;" in lb.call("GET", "/<b>", None, {"Accept": BROWSER}).body
