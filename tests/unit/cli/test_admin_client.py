"""CLI errors when the URL does not point to the admin API."""

import json

import pytest

from loadbalancer.cli.client.admin_client import AdminResponse, CommandError, _extract_message
from loadbalancer.error_codes import ErrorCode
from tests.support.assertions import expect_error

URL = "http://127.0.0.1:5000"


def test_reports_redirect_target() -> None:
    with expect_error(CommandError, ErrorCode.UNEXPECTED_REDIRECT, "https://shop.example.com/rep", "LB_URL"):
        _extract_message(AdminResponse(308, b"", "https://shop.example.com/rep"), URL)


def test_reports_unexpected_status() -> None:
    with expect_error(CommandError, ErrorCode.UNEXPECTED_RESPONSE, "404"):
        _extract_message(AdminResponse(404, b"<h1>Not Found</h1>"), URL)


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ("any wording", ErrorCode.HTTPS_REQUIRED),
        ("this port speaks HTTPS: use https:// instead of http://", None),
    ],
    ids=["by code", "release without codes"],
)
def test_https_port_is_recognized(message: str, code: ErrorCode | None) -> None:
    body = json.dumps({"message": f"<Error> {message}", "status": "failure"}).encode()
    with pytest.raises(CommandError, match="--url") as raised:
        _extract_message(AdminResponse(400, body, code=code), URL)
    assert raised.value.code is ErrorCode.HTTPS_REQUIRED
