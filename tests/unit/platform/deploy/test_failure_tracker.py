"""How a deployment turns the failed attempts of its upstreams into a history by endpoint."""

from types import SimpleNamespace

import pytest

from loadbalancer.platform.deploy.failure_tracker import FailureTracker
from loadbalancer.platform.deploy.version_stats import VersionStats
from loadbalancer.routing.failed_attempts import MAX_FAILED_ATTEMPTS, FailedAttempt
from loadbalancer.routing.upstream import Upstream

FORM = ("POST", "/form", 500)


class Rollout:
    def __init__(self):
        self.old, self.new = (Upstream(f"s{number}", number, "", 0, version=number) for number in (1, 2))
        self._stats, self._tracker = VersionStats(1, 2), FailureTracker(1, 2)

    def observe(self, *upstreams, now=0):
        versions = {upstream: SimpleNamespace(number=upstream.version) for upstream in upstreams}
        self._stats.observe(SimpleNamespace(upstream=key, version=value) for key, value in versions.items())
        return self._tracker.observe(self._stats, now)


def fail(upstream, *times, path="/form"):
    for at in times:
        upstream.failed_attempts.append(FailedAttempt(at, "POST", path, 500))
        upstream.record_failure()


def test_bursts_count_by_endpoint_after_the_first_failure_of_an_instance():
    rollout = Rollout()
    fail(rollout.new, 0, 3, 4)
    rollout.observe(rollout.new)
    fail(rollout.new, 5.5, path="/other")
    fail(rollout.new, 6)

    form = rollout.observe(rollout.new).endpoints[FORM]
    assert (form.new, form.warm_ups, form.bursts, form.first_at, form.last_at) == (4, 1, 2, 0, 6)


def test_old_failures_are_concurrent_once_the_new_version_serves():
    rollout = Rollout()
    rollout.observe(rollout.old)
    fail(rollout.old, 1, 2)
    rollout.observe(rollout.old, rollout.new)
    fail(rollout.old, 3)

    form = rollout.observe(rollout.old, rollout.new).endpoints[FORM]
    assert (form.old, form.old_concurrent, list(form.old_times)) == (3, 1, [1, 2, 3])


def test_last_failure_of_a_replaced_instance_counts():
    rollout = Rollout()
    rollout.observe(rollout.old, rollout.new)
    fail(rollout.old, 1)
    rollout.observe(rollout.new, now=1)

    history = rollout.observe(rollout.new, now=9)
    assert (history.endpoints[FORM].old, history.old_served_at) == (1, 1)


def test_remembered_failures_stand_in_for_the_forgotten_ones():
    rollout = Rollout()
    fail(rollout.old, *range(3 * MAX_FAILED_ATTEMPTS))
    assert rollout.observe(rollout.old).endpoints[FORM].old == 3 * MAX_FAILED_ATTEMPTS


def test_failures_that_an_earlier_standby_reports_count_without_an_endpoint():
    rollout = Rollout()
    rollout.new.failures = 7
    assert rollout.observe(rollout.new).endpoints[None].new == 7


def test_failures_that_an_earlier_standby_reports_do_not_repeat_a_known_one():
    rollout = Rollout()
    fail(rollout.new, 0)
    rollout.observe(rollout.new)
    rollout.new.failures += 7

    endpoints = rollout.observe(rollout.new).endpoints
    assert (endpoints[FORM].new, endpoints[None].new) == (1, 7)


def test_verdict_in_the_middle_of_a_report_counts_each_attempt_once():
    rollout = Rollout()
    rollout.new.failed_attempts.extend(FailedAttempt(0, "POST", path, 500) for path in ("/form", "/other"))
    for _ in range(2):
        rollout.new.record_failure()
        endpoints = rollout.observe(rollout.new).endpoints

    assert {key.path: each.new for key, each in endpoints.items()} == {"/form": 1, "/other": 1}


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/shop.v1.OrderService/Create", "/shop.v1.OrderService/Create"),
        ("/acme.shop.v2beta1.Orders/Get", "/acme.shop.v2beta1.Orders/Get"),
        ("/eyJhbGci.v1.Qm9iIHNlY3JldA/Confirm", "/*/Confirm"),
        ("/k8s.v1.OAuth2TokenService/CreateV2", "/k8s.v1.OAuth2TokenService/CreateV2"),
        ("/shop.v1.OrderService/1234", "/*/*"),
    ],
)
def test_version_in_a_grpc_method_is_no_token(path, expected):
    rollout = Rollout()
    fail(rollout.new, 0, path=path)
    assert list(rollout.observe(rollout.new).endpoints) == [("POST", expected, 500)]


def test_scanner_cannot_fill_the_memory():
    rollout = Rollout()
    for number in range(5000):
        fail(rollout.new, 0, path=f"/{number}.php")
        endpoints = rollout.observe(rollout.new).endpoints

    assert len(endpoints) < 2500
    assert sum(each.new for each in endpoints.values()) == 5000
