"""The first version of a project must pass a `HEALTHCHECK` for which its engine would stop it."""

import pytest

from loadbalancer.fleet.model.inspector import Healthcheck, InstanceInspector
from tests.support.control.rig import ServiceBackend
from tests.support.fleet.fakes import advance_time


@pytest.mark.parametrize(("failure", "serving"), [("", 1), ("no database", 0)])
@pytest.mark.virtual_time
async def test_the_first_version_serves_only_after_a_fatal_check(world, monkeypatch, failure, serving):
    watch = ServiceBackend._watch

    async def check():
        return failure

    async def find():
        return Healthcheck(check, start_period=0)

    def watch_with_check(backend, instance, container):
        watch(backend, instance, container)
        instance.attach(InstanceInspector(instance.output, find_fatal_healthcheck=find))

    monkeypatch.setattr(ServiceBackend, "_watch", watch_with_check)
    await world.start("", backend="docker")
    body = {"file": "lb.toml", "services": {"web": {"options": {"image": "shop", "replicas": 1}}}}
    status, result = await world.admin_request("PUT", "/lb/projects/shop", body)
    assert status < 300, result

    await advance_time(10)
    assert len(world.controllers["web"].pool.snapshot.upstreams) == serving
