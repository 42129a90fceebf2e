"""How long `up` waits for a service whose change is done."""

from typing import Any

import pytest

from loadbalancer.cli.project.deployment import _is_starting


@pytest.mark.parametrize(
    ("problems", "is_starting"),
    [([], True), ([{"replica": None}], True), ([{"replica": "web-jobs-1"}], False), ([{}], False)],
    ids=["no problem", "a failing healthcheck", "the worker has failed", "an earlier release"],
)
def test_only_a_failed_replica_ends_the_wait_for_a_worker(problems: Any, is_starting: bool) -> None:
    row: Any = {"state": "impaired" if problems else "serving", "workers": [{"desired": 1, "up": 0}]}
    assert _is_starting(row, problems) is is_starting
