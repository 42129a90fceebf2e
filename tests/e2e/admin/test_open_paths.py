"""SECURITY.md and `/lb/openapi.json` name exactly the paths that need no token."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.support.admin.credentials import BEARER, TOKEN
from tests.support.admin.route_list import list_admin_routes
from tests.support.harness import LoadBalancer

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--admin-token", TOKEN, replicas=0) as running:
        yield running


def fill_placeholders(path: str) -> str:
    return re.sub(r"<[^>]+>|\{[^}]+\}|FILE", "main.js", path)


@cache
def find_routes() -> set[str]:
    """Return all paths, also those that `/lb/openapi.json` leaves out."""
    return {fill_placeholders(route.split()[1]) for route in list_admin_routes()}


@pytest.mark.parametrize("below", ["/lb/", "/lb/services/default/"])
@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS", "POST", "PUT", "DELETE"])
def test_the_security_policy_lists_the_open_paths(lb: LoadBalancer, method: str, below: str) -> None:
    section = (ROOT / "SECURITY.md").read_text().partition("## Open paths")[2].partition("\n## ")[0]
    cells = "".join(re.findall(r"^\| ([^|]+)", section, re.MULTILINE))
    found = {path for path in find_routes() if lb.call(method, path.replace("/lb/", below)).status != 401}
    assert found == set(map(fill_placeholders, re.findall(r"`([^`]+)`", cells)))


def test_openapi_security_matches_behavior(lb: LoadBalancer) -> None:
    document = lb.call("GET", "/lb/openapi.json", None, BEARER).json
    assert {"/rep", "/add"} < set(map(fill_placeholders, document["paths"])) <= find_routes()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            status = lb.call(method.upper(), fill_placeholders(path)).status
            assert bool(operation.get("security", document["security"])) is (status == 401), (method, path)
            assert str(status) in operation["responses"], (method, path)
