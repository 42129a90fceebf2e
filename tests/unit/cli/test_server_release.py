"""Which responses prove a server from before 2.0, and what the user is told about it."""

import json
from unittest.mock import Mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.address import SERVER_SOCKET
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.response import AdminResponse
from loadbalancer.cli.client.server_release import check_probe
from loadbalancer.cli.errors import CommandError
from loadbalancer.migrations.releases import is_upgradable
from tests.support.assertions import expect_error
from tests.support.harness import loadbalancer

URL = "http://127.0.0.1:1"


def respond(status: int, message: object, **fields) -> AdminResponse:
    body = {"message": message, "status": "successful" if status == 200 else "failure"}
    return AdminResponse(status, json.dumps(body).encode(), **fields)


@pytest.mark.parametrize(
    ("url", "command"),
    [
        ("ssh://me@server:2222", "loadbalancer setup me@server:2222`"),
        (f"unix:{SERVER_SOCKET}", "loadbalancer setup`"),
        ("docker://shop-web-1", "loadbalancer up`"),
        ("unix:/tmp/admin.sock", "loadbalancer hot-restart`"),
        (URL, "loadbalancer hot-restart`"),
    ],
)
def test_advice_fits_the_address(url, command):
    with expect_error(CommandError, ErrorCode.UNSUPPORTED_BY_SERVER, command):
        check_probe(respond(200, {"required": True, "valid": False}), url)


@pytest.mark.parametrize(
    ("response", "code"),
    [
        (AdminResponse(502, b"<h1>Bad Gateway</h1>"), ErrorCode.UNEXPECTED_RESPONSE),
        (AdminResponse(200, b"<h1>Welcome</h1>"), ErrorCode.UNEXPECTED_RESPONSE),
        (AdminResponse(308, b"", "https://shop.test/lb/session"), ErrorCode.UNEXPECTED_REDIRECT),
        (respond(200, "Hello from Server: 1"), ErrorCode.UNEXPECTED_RESPONSE),
        (respond(200, {"user": "ann"}), ErrorCode.UNEXPECTED_RESPONSE),
        (respond(503, "no leader", code=ErrorCode.NO_LEADER), ErrorCode.NO_LEADER),
    ],
    ids=["error page", "site", "redirect", "sample", "other API", "standby without a leader"],
)
def test_nothing_else_is_taken_for_an_old_server(response, code):
    with expect_error(CommandError, code):
        check_probe(response, URL)


def test_an_error_that_names_the_release_is_enough():
    check_probe(respond(503, "shutting down", release="2.0.0"), URL)


@pytest.mark.parametrize(
    ("release", "expected"),
    [("1.14.0", True), ("1.14.0.post3+g1a2b3c4", True), ("2.0.0", True), ("1.13.0", False), ("1.4.0", False)],
)
def test_upgradable_releases(release, expected):
    assert is_upgradable(release) is expected


def test_backup_refuses_a_release_whose_responses_it_cannot_read(monkeypatch, tmp_path):
    monkeypatch.setattr(AdminClient, "describe_backup", Mock(return_value={"format": 1, "release": "1.4.0"}))

    refused = loadbalancer("backup", str(tmp_path / "backup.tar"), "--url", URL)

    assert refused.error_code is ErrorCode.UNSUPPORTED_BY_SERVER
    assert not any(tmp_path.iterdir())
