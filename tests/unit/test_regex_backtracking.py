"""Regular expressions that read user input cannot block the event loop."""

import ast
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import loadbalancer
import server
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.api_errors import explain_api_error
from loadbalancer.backends.swarm.backend import SwarmBackend
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BadRequestError
from loadbalancer.fleet.rules import exit_reasons
from tests.support.assertions import assert_mentions, expect_error

MAX_CPU_SECONDS = 0.2
"""Seconds. What these tests look for takes many seconds, or for ever."""


def cpu_seconds(work: Callable[[], object]) -> float:
    begun = time.thread_time()
    work()
    return time.thread_time() - begun


def patterns() -> Iterator[tuple[str, re.Pattern[str] | re.Pattern[bytes]]]:
    """Find the patterns that are written as one text."""
    for package in (loadbalancer, server):
        for file in Path(package.__path__[0]).rglob("*.py"):
            source = file.read_text()
            if not re.search(r"\bre\.[a-z]+\(", source):
                continue
            for node in ast.walk(ast.parse(source)):
                match node:
                    case ast.Call(
                        func=ast.Attribute(value=ast.Name(id="re")),
                        args=[ast.Constant(value=str() | bytes() as text), *_],
                    ):
                        yield f"{file.name}:{node.lineno}", re.compile(text)


@pytest.mark.slow
def test_no_pattern_takes_exponential_time() -> None:
    checked = 0
    for place, pattern in patterns():
        for unit in ("a", "0", "-", ".", "/", " ", "a-", "a.", "/a", "a "):
            text = unit * 22 + "\0"
            subject = text if isinstance(pattern.pattern, str) else text.encode()
            assert cpu_seconds(lambda: pattern.fullmatch(subject)) < MAX_CPU_SECONDS, f"{place} with {text!r}"  # type: ignore[arg-type]  # noqa: B023
            checked += 1
    assert checked > 100


@pytest.mark.parametrize(
    "hostname",
    [
        "payment-gateway-production-primary.example.org",
        "3f9c2b1a4d5e6f708192a3b4c5d6e7f8.shop",
        "a" * 48 + ".",
        "a" * 100_000,
    ],
)
def test_swarm_rejects_long_name_quickly(hostname: str) -> None:
    backend = SwarmBackend.__new__(SwarmBackend)

    def check() -> None:
        with expect_error(BadRequestError, ErrorCode.INVALID_HOSTNAME, "48"):
            backend.validate_hostname(hostname)

    assert cpu_seconds(check) < MAX_CPU_SECONDS


@pytest.mark.parametrize("hostname", ["a", "Server-1", "a_b--c", "9", "x" * 48])
def test_swarm_accepts_valid_names(hostname: str) -> None:
    SwarmBackend.__new__(SwarmBackend).validate_hostname(hostname)


@pytest.mark.parametrize("hostname", ["", "-a", "a-", "_", "a b", "ä", "a\n"])
def test_swarm_rejects_invalid_names(hostname: str) -> None:
    with pytest.raises(BadRequestError):
        SwarmBackend.__new__(SwarmBackend).validate_hostname(hostname)


def test_long_output_is_parsed_quickly() -> None:
    words = "[FATAL tini (7)] exec shop failed: No such file or directory" + " " * 60_000 + "| x"
    assert cpu_seconds(lambda: exit_reasons.append_log_tail("exited with code 127", words)) < MAX_CPU_SECONDS
    reason = exit_reasons.append_log_tail("exited with code 127", words)
    assert (reason.code, reason.output) == (ErrorCode.COMMAND_NOT_EXECUTABLE, "")
    assert_mentions(reason, "127", "shop", "no such file or directory", "--command")
    refusal = f'exec: "{"network " * 8_000}": exec format error'
    assert cpu_seconds(lambda: explain_api_error(refusal, ServiceSpec(command="x"))) < MAX_CPU_SECONDS
    assert explain_api_error(refusal, ServiceSpec(command="x")).startswith("--command: ")
