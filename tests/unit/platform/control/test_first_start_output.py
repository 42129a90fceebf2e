"""A new service whose replicas fail to start has no deployment, so its change quotes their output."""

import itertools

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.health.probe.prober import make_refused_miss
from loadbalancer.fleet.reconcile import instance_starter
from loadbalancer.fleet.rules.reason_codes import Reason
from tests.support.control.process_types import start
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time


@pytest.mark.virtual_time
async def test_failed_change_has_the_last_output(world, monkeypatch):
    attempts = itertools.count(1)

    async def read_tail(*_):
        return f"booting {next(attempts)}"

    async def refuse(*_):
        return make_refused_miss("172.17.0.2", 80)

    await start(world, service_table("blog"))
    monkeypatch.setattr(instance_starter, "read_instance_tail", read_tail)
    world.engines["shop"].probe = refuse

    await world.apply(service_table("blog") + service_table("shop", start_timeout=1))
    await advance_time(1.5)
    assert Reason.from_source(world.controllers["shop"].status.message).output == "booting 1"

    await advance_time(300)
    summaries = [
        Reason.from_source(record["reason"]).summary for record in world.logged(LogCode.CONFIG_APPLY_FAILED)
    ]
    assert all(first != second for first, second in itertools.pairwise(summaries))
