"""Backends and probers that were written against 1.1.0 run a fleet, and those of 1.2.0 are left alone."""

import inspect
from collections.abc import Collection, Sequence
from typing import Any

import pytest

from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.adapters import adapt_backend, adapt_probe
from loadbalancer.fleet.health.monitor import HealthProbe
from loadbalancer.fleet.model.backend import ArtifactSupport, Backend
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.service.builder import build_service
from loadbalancer.platform.service.core import Service
from loadbalancer.routing.server_kind import ServerKind
from tests.support.fleet.deployments import start_rollback
from tests.support.fleet.fakes import (
    FakeEventRecorder,
    make_options,
    make_snapshot,
    run,
    upstream_names,
    wait_until,
)

pytestmark = pytest.mark.filterwarnings(r"ignore:.* is deprecated; :DeprecationWarning")


class Instances:
    """The methods that every backend and every prober has."""

    def __init__(self) -> None:
        self.running: dict[Instance, str | None] = {}
        """The image ID of each instance."""

    async def find_instances(self) -> Sequence[Instance]:
        return []

    async def start(self, instance: Instance) -> None:
        instance.mark_started(str(id(instance)), "127.0.0.1", 8000)
        self.running[instance] = instance.version.image_id

    async def stop(self, instance: Instance, grace: float) -> None:
        del self.running[instance]
        instance.mark_exited("stopped")

    async def probe(self, host: str, port: int, spec: ServiceSpec) -> None:
        return None


class StructuralOldBackend(Instances):
    """A backend of 1.1.0 with images and a saved state, which does not inherit from `Backend`."""

    reset_command = "rm state.json"

    def __init__(self) -> None:
        super().__init__()
        self.text = ""
        self.retained: list[set[str]] = []
        """The images that each write has named."""
        self.pull_policies: list[str] = []

    async def resolve(self, spec: ServiceSpec) -> str:
        self.pull_policies.append(spec.pull)
        return "sha256:" + spec.image.removeprefix("sha256:")

    async def read_state(self) -> str:
        return self.text

    async def write_state(self, text: str, images: Collection[str]) -> None:
        self.text = text
        self.retained.append(set(images))


class OldBackend(StructuralOldBackend, Backend):  # type: ignore[misc]
    pass


class MemoryStorage(StateStorage):
    text = ""
    reset_command = "forget"

    async def read_state(self) -> str:
        return self.text

    async def write_state(self, text: str) -> None:
        self.text = text


class CurrentBackend(Instances, Backend):
    def __init__(self) -> None:
        super().__init__()
        self.storage = MemoryStorage()
        self.artifacts: set[str] = set()

    async def retain_artifacts(self, names: Collection[str]) -> None:
        self.artifacts = set(names)


async def open_fleet(backend: Any) -> Service:
    options = FleetOptions(make_snapshot, ServiceSpec(image="one"), replicas=1, capacity=9)
    service = build_service(backend, backend, FakeEventRecorder(), make_options(options))
    await service.open()
    await wait_until(lambda: bool(upstream_names(service.fleet)), within=5)
    return service


@pytest.mark.parametrize("backend_class", [OldBackend, StructuralOldBackend])
def test_old_backend_rolls_back_after_a_restart(backend_class: type[StructuralOldBackend]) -> None:
    async def wait_for_image(service: Service, image_id: str) -> None:
        await wait_until(lambda: list(backend.running.values()) == [image_id], within=600)
        await wait_until(lambda: not service.deployer.is_running, within=600)

    async def deploy() -> None:
        service = await open_fleet(backend)
        await service.deployer.deploy(DeploymentRequest(image="two", bake=0))
        await wait_for_image(service, "sha256:two")
        await service.close()

    async def roll_back() -> None:
        service = await open_fleet(backend)
        assert list(backend.running.values()) == ["sha256:two"]
        await start_rollback(service)
        await wait_for_image(service, "sha256:one")
        await service.close()

    backend = backend_class()
    run(deploy())
    backend.retained.clear()
    run(roll_back())

    # Not even the first write after the restart may release the image that the rollback needs.
    assert backend.retained
    assert all(images == {"sha256:one", "sha256:two"} for images in backend.retained)


@pytest.mark.virtual_time
async def test_retiring_deletes_the_state_of_an_old_backend() -> None:
    backend: Any = OldBackend()
    service = await open_fleet(backend)
    assert backend.text
    await service.retire(forget=True)
    await service.close()
    assert (backend.text, backend.retained[-1]) == ("", set())


async def test_old_backend_finds_an_image_without_a_pull() -> None:
    backend: Any = OldBackend()
    image = await adapt_backend(backend).find_image(ServiceSpec(image="one", pull="always"))
    assert (image, backend.pull_policies) == (ImageRecord("sha256:one"), ["never"])


def test_old_backend_is_adapted_once_with_a_warning() -> None:
    backend: Any = OldBackend()
    with pytest.warns(DeprecationWarning, match="OldBackend") as caught:
        adapted = adapt_backend(backend)
    assert len(caught) == 2
    assert adapt_backend(adapted) is adapted

    adapted.grace = 7.0
    assert backend.grace == 7.0
    assert adapted.storage.reset_command == "rm state.json"


def test_structural_backend_gets_every_default() -> None:
    backend: Any = StructuralOldBackend()
    adapted = adapt_backend(backend)
    assert (adapted.problem, adapted.can_exec, adapted.find_jobs()) == ("", False, ())
    assert [name for name, _ in inspect.getmembers(Backend) if not hasattr(adapted, name)] == []


@pytest.mark.parametrize("bases", [(Instances,), (Instances, HealthProbe)], ids=["structural", "subclass"])
async def test_prober_needs_no_identify(bases: tuple[type, ...]) -> None:
    probe = adapt_probe(type("Prober", bases, {})())
    assert await probe.identify("127.0.0.1", 8000, ServiceSpec()) is ServerKind.UNKNOWN


async def test_old_state_methods_reach_the_storage() -> None:
    backend: Any = CurrentBackend()
    with pytest.warns(DeprecationWarning, match="Backend.storage"):
        await backend.write_state("{}", ["sha256:one"])
    assert (await backend.read_state(), backend.reset_command) == ("{}", "forget")
    assert backend.artifacts == {"sha256:one"}

    await backend.write_state("", ())
    assert (backend.storage.text, backend.artifacts) == ("", set())


@pytest.mark.filterwarnings("error::DeprecationWarning")
@pytest.mark.parametrize("bases", [(Backend, MemoryStorage), (MemoryStorage, Backend)])
async def test_current_backend_may_be_its_own_storage(bases: tuple[type, ...]) -> None:
    backend = type("OwnStorage", (Instances, *bases), {})()
    backend.storage = backend
    assert adapt_backend(backend) is backend

    await backend.storage.write_state("{}")
    assert (await backend.storage.read_state(), backend.storage.reset_command) == ("{}", "forget")


@pytest.mark.filterwarnings("error::DeprecationWarning")
async def test_subclass_of_backend_alone_keeps_the_optional_members():
    calls = []

    class Released(Instances, Backend):
        async def retain_artifacts(self, names):
            await super().retain_artifacts(names)
            calls.append(names)

    backend = Released()
    backend.can_exec = True
    backend.hold_paths(["data/"])
    await backend.remove_artifacts()

    assert calls == [()]
    assert (backend.can_exec, backend.can_attach, Backend.find_jobs(backend)) == (True, False, ())
    assert adapt_backend(backend) is backend


@pytest.mark.parametrize("is_listed_first", [True, False])
async def test_optional_interface_may_come_from_a_base_class(is_listed_first):
    class Images(ArtifactSupport):
        async def free_space(self, retained):
            return True

    bases = (Images, Backend) if is_listed_first else (Backend, Images)
    backend = adapt_backend(type("Cloud", (Instances, *bases), {})())

    assert await backend.free_space(())
    assert backend.volume_seeder() is None


async def test_instance_accepts_spec_for_identity() -> None:
    identity = ReplicaIdentity("Server-1", 1)
    old_class: Any = Instance
    with pytest.warns(DeprecationWarning, match="identity") as at_creation:
        instance = old_class(spec=identity, id="7")
    with pytest.warns(DeprecationWarning, match="identity") as at_access:
        assert (instance.spec, instance.identity, instance.id) == (identity, identity, "7")
    assert [warning.filename for warning in (*at_creation, *at_access)] == [__file__, __file__]
