"""An engine in memory that has only stopped containers, each with or without data."""

from itertools import count
from pathlib import PurePath
from types import SimpleNamespace

from aiodocker.exceptions import DockerError

from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.backends.docker.client import NOT_FOUND
from loadbalancer.backends.docker.containers.config import build_labels
from loadbalancer.backends.docker.containers.kept_containers import KeptContainers, list_kept_data
from loadbalancer.backends.docker.volumes.startup import StartupTracker
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from loadbalancer.fleet.model.identity import ReplicaIdentity

VERSION = ServiceVersion(number=1, spec=ServiceSpec(image="shop"), image_id="image")

DATA = ContainerData("", [WrittenFile(PurePath("/app/rows.db"), FileKind.DATABASE, None)])
NO_DATA = ContainerData("")


class Engine(StartupTracker):
    """Stands in for both aiodocker's client and the inspection of files."""

    def __init__(self):
        super().__init__()
        self.containers, self.details, self.data = self, {}, {}
        self.accepted = {}
        self.kept = KeptContainers(self, self, tuple, self.accepted, {})
        self._numbers = count(100)

    def container(self, id):
        async def show():
            if id not in self.details:
                raise DockerError(NOT_FOUND, "no such container")
            return dict(self.details[id])

        async def rename(name):
            self.details[id]["Name"] = f"/{name}"

        async def delete(**_):
            del self.details[id]

        return SimpleNamespace(show=show, rename=rename, delete=delete)

    async def list(self, **_):
        rows = [
            {"Id": id, "Names": [details["Name"]], "Labels": details["Config"]["Labels"]}
            for id, details in self.details.items()
        ]
        return [SimpleNamespace(_container=row) for row in rows]

    async def inspect(self, docker, container_id, *_, **__):
        return self.data[container_id]

    def add(self, data, hostname="shop-1", fleet="site.shop"):
        id = str(next(self._numbers))
        identity = ReplicaIdentity(hostname, 0 if hostname in ("before", "release") else 1)
        if hostname.startswith(("cron-", "run")):
            identity = ReplicaIdentity(f"{hostname}-{id}", 0)
        self.data[id] = data
        self.details[id] = {
            "Id": id,
            "Name": f"/{identity.hostname}",
            "Image": "image",
            "Created": id,
            "State": {"FinishedAt": id, "Status": "exited", "Running": False},
            "Config": {"Labels": build_labels(identity, VERSION, fleet), "Env": []},
        }
        return id

    async def keep(self, id):
        await self.kept.keep(id)
        await self.kept.sweeps.join()
        return id

    async def leave(self, data, hostname="shop-1"):
        return await self.keep(self.add(data, hostname))

    async def list_named(self):
        return [container.id for container in await list_kept_data(self, "site")]
