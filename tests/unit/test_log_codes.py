"""Every log record has a stable code, and the harness accepts no other."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import loadbalancer
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer

SOURCES = {path: path.read_text() for path in Path(loadbalancer.__file__).parent.rglob("*.py")}
LOG_CALL = re.compile(r"log(ger)?\.(debug|info|warning|error|exception|critical)$")


def calls_without_code(source: str) -> Iterator[int]:
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
            continue
        if LOG_CALL.search(ast.unparse(node.func)) and all(one.arg != "code" for one in node.keywords):
            yield node.lineno


def test_check_finds_call_without_code() -> None:
    assert [*calls_without_code("log.info('a', code=c)\nself._log.error('b', reason=r)")] == [2]


@pytest.mark.slow
def test_every_log_call_has_a_code() -> None:
    logging_sources = {path: source for path, source in SOURCES.items() if re.search(r"log(ger)?\.", source)}
    missing = [f"{path}:{n}" for path, source in logging_sources.items() for n in calls_without_code(source)]
    assert missing == []


def test_every_code_is_used() -> None:
    """A test that asserts the absence of an unused code could never fail."""
    used = {name for source in SOURCES.values() for name in re.findall(r"LogCode\.(\w+)", source)}
    assert set(LogCode.__members__) - used == set()


@pytest.mark.parametrize("method", ["wait_for", "logged", "assert_not_logged", "expect_error"])
def test_harness_rejects_unknown_code(method: str) -> None:
    with pytest.raises(ValueError, match="no_such_code"):
        getattr(LoadBalancer(), method)("no_such_code")


def test_assert_not_logged_compares_code_and_fields() -> None:
    lb = LoadBalancer()
    lb.records.append({"event": "any wording", "code": "replica_down", "replica": "a"})
    lb.assert_not_logged(LogCode.REPLICA_DOWN, replica="b")
    lb.assert_not_logged(LogCode.REPLICA_DOWN, after=lb.mark())
    with pytest.raises(AssertionError):
        lb.assert_not_logged(LogCode.REPLICA_DOWN)
