"""What browsers and programs get when the load balancer itself refuses a request."""

from pathlib import Path

import pytest

from loadbalancer.proxy.error_page import prefers_html
from tests.harness import LoadBalancer
from tests.integration.test_sticky import VARIANTS

BROWSER = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"


@pytest.mark.parametrize(
    "accept",
    ["", "*/*", "application/json, text/html", "text/html;q=0", "text/html;q=x", "text/html;q=0.5,*/*"],
)
def test_programs_prefer_no_page(accept: str) -> None:
    assert not prefers_html(accept.encode())


@pytest.mark.parametrize("variant", VARIANTS)
def test_browsers_get_a_page_and_programs_json(variant: str, tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text('[service.shop]\nhost = "shop.example"\nreplicas = 0')
    with LoadBalancer("--config", str(tmp_path / "lb.toml"), *VARIANTS[variant], replicas=None) as lb:
        page = lb.call("GET", "/", None, {"Host": "shop.example", "Accept": BROWSER})
        assert (page.status, page.headers["Retry-After"], page.headers["Vary"]) == (503, "1", "Accept")
        assert page.headers.get_all("Content-Type") == ["text/html; charset=utf-8"]
        assert b"<h1>This site is not available" in page.body
        assert lb.call("GET", "/", None, {"Host": "shop.example"}).json["status"] == "failure"

        stray = lb.call("POST", "/cart?key=1", b"a=1", {"Host": "Shpo.example:80"})
        assert (stray.status, stray.json["message"]) == (
            404,
            "<Error> no service has the address 'shpo.example/cart'",
        )
        assert b"/&lt;b&gt;" in lb.call("GET", "/<b>", None, {"Accept": BROWSER}).body
