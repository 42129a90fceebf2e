"""The control plane and a proxy process forget a removed service, but not while it has a request."""

import gc
import random
import weakref

from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.platform.standby.leader_server import LeaderServer
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.workers.rotation_follower import FollowerGroup
from loadbalancer.workers.upstream_leases import UpstreamLeaseManager

SHOP = ServiceSettings("shop", Settings())


class Processes:
    def __init__(self):
        self.main, self.worker = (ServiceRegistry((), random.Random(1)) for _ in range(2))
        self.leases = UpstreamLeaseManager(self.main)
        self.followers = FollowerGroup(self.worker, self.leases.apply_report)

    def set_services(self, *services):
        self.main.set_services(services)
        self.worker.set_services(services)
        self.exchange()

    def exchange(self):
        self.followers.report(0.0)
        for rotation in self.leases.get_changed_rotations():
            self.followers.follow(rotation)
        gc.collect()


def count_open(metrics, kind, number):
    if kind == "request":
        metrics.in_flight += number
    else:
        metrics.counters.open_connections["replica"] += number


async def test_service_is_forgotten_when_its_last_request_and_connection_have_ended():
    for kind in ("request", "connection"):
        processes = Processes()
        processes.set_services(SHOP)
        entries = [weakref.ref(registry.services["shop"]) for registry in (processes.main, processes.worker)]
        metrics = processes.worker.services["shop"].metrics

        count_open(metrics, kind, 1)
        processes.exchange()
        processes.set_services()
        assert all(entry() for entry in entries)

        count_open(metrics, kind, -1)
        processes.exchange()
        assert not any(entry() for entry in entries)


async def test_leader_keeps_no_metrics_for_a_service_that_no_standby_reports():
    leader = LeaderServer(ServiceRegistry((), random.Random(1)), lambda: True)
    leader.get_demand("shop")
    assert not leader._metrics
