"""How long `up` waits for a service whose change is done."""

from typing import Any

import pytest

from loadbalancer.cli.follow.verdict import is_starting


@pytest.mark.parametrize(
    ("problems", "waits"),
    [([], True), ([{"replica": None}], True), ([{"replica": "web-jobs-1"}], False), ([{}], False)],
    ids=["no problem", "a failing healthcheck", "the worker has failed", "an earlier release"],
)
def test_only_a_failed_replica_ends_the_wait_for_a_worker(problems: Any, waits: bool) -> None:
    row: Any = {"state": "impaired" if problems else "serving", "workers": [{"desired": 1, "up": 0}]}
    assert is_starting(row, problems) is waits
