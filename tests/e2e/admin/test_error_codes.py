"""Errors carry a stable code, in a response header and through the CLI."""

from collections.abc import Iterator
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode, parse_error_code
from tests.support.harness import LoadBalancer, free_port, loadbalancer


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer(replicas=1) as running:
        yield running


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "code"),
    [
        ("POST", "/add", b"{", 400, ErrorCode.INVALID_JSON),
        ("POST", "/add", {"n": 1, "hostnames": ["a", "b"]}, 400, ErrorCode.TOO_MANY_HOSTNAMES),
        ("POST", "/add", {"n": 1, "hostnames": ["Server-1"]}, 400, ErrorCode.HOSTNAME_IN_USE),
        ("DELETE", "/rm", {"n": 1, "hostnames": ["absent"]}, 400, ErrorCode.UNKNOWN_REPLICA),
        ("GET", "/lb/absent", None, 404, ErrorCode.NOT_FOUND),
        ("CONNECT", "/home", None, 501, ErrorCode.UNSUPPORTED_METHOD),
    ],
)
def test_error_response_has_code_in_header_only(
    lb: LoadBalancer, method: str, path: str, body: Any, status: int, code: ErrorCode
) -> None:
    reply = lb.call(method, path, body)
    assert (reply.status, reply.error_code) == (status, code)
    assert reply.json.keys() == {"message", "status"}


def test_replica_response_has_no_code(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/absent").error_code is None


def test_cli_keeps_code_of_admin_api(lb: LoadBalancer) -> None:
    result = loadbalancer("rollback", "--url", f"http://127.0.0.1:{lb.port}")
    assert (result.returncode, result.error_code) == (1, ErrorCode.NO_PREVIOUS_VERSION)


def test_cli_errors_have_codes() -> None:
    assert loadbalancer("unit", "--http3").error_code is ErrorCode.MISSING_OPTION
    assert loadbalancer("unit", "--no-such-option").error_code is ErrorCode.USAGE_ERROR
    assert loadbalancer("rep", "--url", f"http://127.0.0.1:{free_port()}").error_code is ErrorCode.NOT_RUNNING
    assert loadbalancer("version").error_code is None


def test_code_of_later_release_is_ignored() -> None:
    assert parse_error_code("added_in_a_later_release") is None
