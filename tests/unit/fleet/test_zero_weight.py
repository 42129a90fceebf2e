"""A replica of weight 0 under each policy, with autoscaling and in a deployment."""

import random

import pytest

from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.rules.autoscale_policy import AutoscaleOptions
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.proxy.dispatch.sticky import StickyCookie, compute_cookie_value, pick_substitute
from loadbalancer.routing.policy_file import PolicyFile
from loadbalancer.routing.policy_table import POLICIES
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.upstream import Upstream
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    running_fleet,
    running_service,
    upstream_names,
    wait_until,
)

FILE = PolicyFile("my.py", "def pick(key, replicas): return min(replicas, key=lambda r: r.load / r.weight)")
ROUTINGS = [*((policy, "default") for policy in (*POLICIES, FILE)), ("consistent-hash", "classic")]


def build_snapshot(weights, policy="consistent-hash", ring="default"):
    upstreams = [Upstream(f"Server-{n}", n, "127.0.0.1", 1, weight) for n, weight in enumerate(weights, 1)]
    return snapshot_maker(policy, ring, 1.25, random.Random(1))(upstreams)


@pytest.mark.parametrize(("policy", "ring"), ROUTINGS)
@pytest.mark.parametrize(("weights", "serving"), [((0, 1, 2), {2, 3}), ((0, 0, 0), {1, 2, 3})])
def test_gets_new_clients_only_if_no_other_can(policy, ring, weights, serving):
    snapshot = build_snapshot(weights, policy, ring)
    for key in range(60):
        snapshot.pick(str(key)).acquire()
    assert {upstream.number for upstream in snapshot.upstreams if upstream.in_flight} == serving


def test_keeps_its_sticky_clients_but_is_no_substitute():
    snapshot = build_snapshot((0, 1))
    assert StickyCookie("lb").find_upstream([compute_cookie_value("Server-1")], snapshot).number == 1
    assert {pick_substitute(str(client), snapshot).number for client in range(20)} == {2}


@pytest.mark.virtual_time
async def test_autoscaler_neither_counts_nor_removes_it():
    demand = RequestDemand(9)
    scaling = AutoscaleOptions(5.0, min_replicas=0, max_replicas=9, window=4, panic_window=1, sleep_after=10)
    async with running_fleet(
        FakeBackend(), replicas=2, scaling=scaling, demand=lambda: demand, weights={"Server-2": 0}
    ) as (pool, _):
        await wait_until(lambda: len(upstream_names(pool)) == 3, within=5)

        demand = RequestDemand(1)
        await advance_time(15)
        assert await pool.members() == ["Server-1", "Server-2"]

        demand = RequestDemand(0)
        await wait_until(lambda: pool.size == 0, within=15)


@pytest.mark.virtual_time
async def test_is_not_the_canary():
    async with running_service(FakeBackend(), weights={"Server-1": 0}) as (service, _):
        await service.deployer.deploy(DeploymentRequest())
        await wait_until(lambda: service.deployer.describe().state == "baking", within=30)
        assert [upstream.version for upstream in service.pool.snapshot.upstreams] == [1, 2, 1]

        await wait_until(lambda: service.deployer.describe().state == "done", within=60)
        assert {upstream.version for upstream in service.pool.snapshot.upstreams} == {2}
