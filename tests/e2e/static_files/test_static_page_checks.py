"""`check-paths` covers the pages that static files provide."""

from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer
from tests.support.shop_project import get, run_in

PAGES = ["/", "/about", "/docs", "/docs/?page=2"]

SITE = {
    "lb.toml": f'[service.shop]\nhost = "shop.test"\nstatic = "site"\ncheck-paths = {PAGES}\n',
    "site/index.html": "home",
    "site/about.html": "old",
    "site/docs/index.html": "docs",
}


def test_version_that_lacks_a_page_is_not_deployed(tmp_path: Path) -> None:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        first = run_in(write_files(tmp_path, SITE), lb, "up")
        assert_succeeds(first)

        # The check finds each kind of page that the proxy serves.
        checks = lb.call("GET", "/lb/services/shop/deploy").json["message"]["checks"]
        assert [(check["path"], check["outcome"]) for check in checks] == [(page, "passed") for page in PAGES]
        assert all(get(lb, page).status < 400 for page in PAGES)

        write_files(tmp_path, {"site/about.html": "new"})
        (tmp_path / "site/index.html").unlink()
        second = run_in(tmp_path, lb, "up")

        assert second.error_code is ErrorCode.DEPLOYMENT_FAILED
        assert_mentions(second.stderr, "GET /", "404")
        assert (get(lb, "/").body, get(lb, "/about").body) == (b"home", b"old")


@pytest.mark.parametrize("line", ["", 'check-paths = ["/abuot"]'], ids=["default", "mistyped"])
def test_version_that_loses_the_root_is_not_deployed(tmp_path: Path, line: str) -> None:
    write_files(tmp_path, SITE | {"lb.toml": f'[service.shop]\nhost = "shop.test"\nstatic = "site"\n{line}'})
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert_succeeds(run_in(tmp_path, lb, "up"))

        (tmp_path / "site/index.html").unlink()
        assert run_in(tmp_path, lb, "up").error_code is ErrorCode.DEPLOYMENT_FAILED
        assert get(lb, "/").body == b"home"
