"""Assertions on errors and reasons that do not depend on the wording of their messages."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import LoadBalancerError
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode


def assert_mentions(message: str | None, *values: str) -> None:
    """Fail unless the message contains every value."""
    assert message is not None
    missing = [value for value in values if value not in message]
    assert not missing, f"{missing} not in {message!r}"


@contextmanager
def raises_code(error_type: type[LoadBalancerError], code: ErrorCode, *values: str) -> Iterator[None]:
    """Expect an error with this type and code, whose message contains every value."""
    with pytest.raises(error_type) as raised:
        yield
    assert raised.value.code is code, f"expected {code}, got {raised.value.code}: {raised.value}"
    assert_mentions(str(raised.value), *values)


def get_reason_code(reason: str | None) -> ReasonCode | ErrorCode | None:
    """Return the code of a reason, or None if it has none."""
    return Reason.from_source(reason or "").code
