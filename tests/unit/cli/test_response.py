"""The error that the client raises for each kind of response."""

import json

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.response import AdminResponse, extract_message
from loadbalancer.cli.errors import (
    AdminUnavailableError,
    CommandError,
    OperationInProgressError,
    PayloadTooLargeError,
)
from tests.support.assertions import expect_error

URL = "http://127.0.0.1:5000"


def test_reports_redirect_target() -> None:
    with expect_error(CommandError, ErrorCode.UNEXPECTED_REDIRECT, "https://shop.example.com/rep", "LB_URL"):
        extract_message(AdminResponse(308, b"", "https://shop.example.com/rep"), URL)


def test_error_has_no_prefix_of_the_api() -> None:
    body = json.dumps({"message": "<Error> no such version", "status": "failure"}).encode()
    with pytest.raises(CommandError) as raised:
        extract_message(AdminResponse(400, body, commands="[]"), URL)
    assert raised.value.message == "no such version"


def test_reports_unexpected_status() -> None:
    with expect_error(CommandError, ErrorCode.UNEXPECTED_RESPONSE, "404"):
        extract_message(AdminResponse(404, b"<h1>Not Found</h1>"), URL)


def test_https_port_is_recognized() -> None:
    body = json.dumps({"message": "<Error> any wording", "status": "failure"}).encode()
    with pytest.raises(CommandError, match="--url") as raised:
        extract_message(AdminResponse(400, body, code=ErrorCode.HTTPS_REQUIRED), URL)
    assert raised.value.code is ErrorCode.HTTPS_REQUIRED


@pytest.mark.parametrize(
    ("status", "code", "expected"),
    [
        (409, ErrorCode.DEPLOYMENT_IN_PROGRESS, OperationInProgressError),
        (409, ErrorCode.SERVICE_NOT_STARTED, CommandError),
        (404, ErrorCode.UNKNOWN_SERVICE, CommandError),
        (413, None, PayloadTooLargeError),
        (503, ErrorCode.SHUTTING_DOWN, AdminUnavailableError),
    ],
)
def test_code_selects_the_error(status: int, code: ErrorCode | None, expected: type[CommandError]) -> None:
    with pytest.raises(CommandError) as raised:
        extract_message(AdminResponse(status, b'{"message": "", "status": "failure"}', code=code), URL)
    assert raised.type is expected
