"""Replicas whose memory a test sets, on the simulated control plane."""

from loadbalancer.fleet.model.backend import ResourceReading
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import now


class Memory:
    """Gives each container a size in MiB: its entry in `sizes`, or else `by_age` of its age in seconds."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(ServiceBackend, "read_resources", self.read)
        self.sizes = {}
        self.by_age = lambda age: 50
        self.first_read_at = {}

    async def read(self, instances):
        readings = {}
        for instance in instances:
            age = now() - self.first_read_at.setdefault(instance.id, now())
            if size := self.sizes.get(instance.id, self.by_age(age)):
                readings[instance] = ResourceReading(now(), int(size) << 20, 0)
        return readings

    def grow(self, world, hostname, size):
        self.sizes[get_id(world, hostname)] = size


def shop(**options):
    return service_table("shop", **{"max_memory_restart": "100m", **options})


def get_id(world, hostname):
    return world.controllers["shop"].pool.replica_set.get_member(hostname, or_worker=True).instance.id


def list_restarts(world):
    return [line["replica"] for line in world.log if line.get("reason_code") is ReasonCode.MAX_MEMORY_RESTART]


async def list_problems(world):
    return (await world.call("GET", "/shop/status"))["problems"]
