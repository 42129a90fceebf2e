"""A service removes the images that it has pulled, and nothing that belongs to the user or is in use."""

import subprocess
from unittest import mock

import pytest
from structlog.testing import capture_logs

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.images import pulled
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from tests.support.docker.backend import open_backend
from tests.support.docker.registry import FakeRegistry, build_registry_responses, serve_registry


class Registry:
    def __init__(self, repository):
        self.repository = repository
        self.image_ids = set()
        self._images = {}

    def publish(self, tag, text=""):
        """Give a tag to the image with `text`, or to a new one, and return its name."""
        text = f"{text or tag} {self.repository}"
        pages = self._images.setdefault(text, build_registry_responses(text)).copy()
        pages[f"/v2/hello/manifests/{tag}"] = pages.pop("/v2/hello/manifests/1")
        FakeRegistry.pages |= pages
        self.digest = next(path for path in pages if "manifests/sha256" in path).rpartition("/")[2]
        return f"{self.repository}:{tag}"

    def list_tags(self):
        return set(docker("images", "--format", "{{.Tag}}", self.repository).split()) - {"<none>"}

    async def deploy(self, backend, name, **options):
        """Make an image that of the only saved version, and return its ID."""
        image = await backend.resolve(ServiceSpec(image=name, **options))
        self.image_ids.add(image.id)
        await backend.retain_artifacts({image.id})
        return image.id


def exists(image_id):
    return subprocess.run(["docker", "image", "inspect", image_id], capture_output=True).returncode == 0


@pytest.fixture
def registry():
    FakeRegistry.pages = {}
    with serve_registry() as name:
        registry = Registry(name.rpartition(":")[0])
        yield registry
    for image_id in filter(exists, registry.image_ids):
        docker("rmi", "--force", image_id)


@pytest.fixture
async def backend(fleet, registry):
    async with open_backend(fleet) as backend:
        yield backend
        await backend.remove_artifacts()


async def test_image_goes_with_its_last_version(backend, registry):
    old = await registry.deploy(backend, name := registry.publish("a"))
    with capture_logs() as records:
        await registry.deploy(backend, registry.publish("b"))

    assert (exists(old), registry.list_tags()) == (False, {"b"})
    assert [record["image"] for record in records if record["code"] == LogCode.IMAGE_REMOVED] == [name]


async def test_record_outlasts_a_restart(fleet, backend, registry):
    async with open_backend(fleet) as earlier:
        old = await registry.deploy(earlier, registry.publish("a"))

    await registry.deploy(backend, registry.publish("b"))
    assert not exists(old)


async def test_image_with_two_pulled_names_goes(backend, registry):
    old = await registry.deploy(backend, registry.publish("a", "same"))
    await registry.deploy(backend, registry.publish("b", "same"))
    assert registry.list_tags() == {"a", "b"}

    await registry.deploy(backend, registry.publish("c"))
    assert (exists(old), registry.list_tags()) == (False, {"c"})


async def test_images_of_a_moving_tag_go(backend, registry):
    registry.publish("latest", "one")
    first = await registry.deploy(backend, registry.repository, pull="always")
    second = await registry.deploy(backend, registry.publish("latest", "two"), pull="always")
    assert (exists(first), registry.list_tags()) == (False, {"latest"})

    await registry.deploy(backend, registry.publish("b"))
    assert (exists(second), registry.list_tags()) == (False, {"b"})


@pytest.mark.parametrize("is_tagged", [False, True])
async def test_image_pulled_by_digest_goes_unless_the_user_has_named_it(backend, registry, is_tagged):
    name = registry.publish("a")
    old = await registry.deploy(backend, f"{registry.repository}@{registry.digest}")
    if is_tagged:
        docker("tag", old, name)

    await registry.deploy(backend, registry.publish("b"))
    assert (exists(old), "a" in registry.list_tags()) == (is_tagged, is_tagged)


async def test_image_of_a_failed_preparation_stays_until_the_next_one(backend, registry):
    serving = await registry.deploy(backend, name := registry.publish("a"))
    await backend.resolve(ServiceSpec(image=registry.publish("b")))
    await registry.deploy(backend, name)  # A job or a plan looks the running image up.
    assert registry.list_tags() == {"a", "b"}

    registry.image_ids.add((await backend.resolve(ServiceSpec(image=registry.publish("c")))).id)
    await backend.retain_artifacts({serving})
    assert registry.list_tags() == {"a", "c"}


@pytest.mark.parametrize(("pull", "text"), [("missing", "old"), ("always", "old"), ("always", "new")])
async def test_name_that_the_user_has_pulled_stays(backend, registry, pull, text):
    docker("pull", name := registry.publish("a", "old"))
    registry.image_ids.add(docker("image", "inspect", "--format={{.Id}}", name))

    await registry.deploy(backend, registry.publish("a", text), pull=pull)
    await registry.deploy(backend, registry.publish("b"))
    assert registry.list_tags() == {"a", "b"}


async def test_image_that_the_user_has_pulled_by_digest_stays(backend, registry):
    name = registry.publish("a")
    docker("pull", f"{registry.repository}@{registry.digest}")

    old = await registry.deploy(backend, name)
    await registry.deploy(backend, registry.publish("b"))
    assert exists(old)


async def test_image_that_the_user_has_under_another_name_stays(fleet, backend, registry):
    docker("pull", name := registry.publish("a"))
    docker("tag", name, f"{fleet}-own")
    docker("rmi", name)

    await registry.deploy(backend, name)
    await registry.deploy(backend, registry.publish("b"))
    assert registry.list_tags() == {"a", "b"}


async def test_image_whose_name_has_moved_before_the_pull_stays(backend, registry):
    for text in ("old", "new"):
        docker("pull", name := registry.publish("latest", text))
        registry.image_ids.add(docker("image", "inspect", "--format={{.Id}}", name))

    old = await registry.deploy(backend, registry.publish("a", "old"))
    await registry.deploy(backend, registry.publish("b"))
    assert exists(old)


async def test_image_that_another_service_protects_during_the_pull_goes(fleet, backend, registry):
    name, kept = registry.publish("a"), f"loadbalancer-kept:{fleet}-other-0123456789ab"
    async with backend._pulled.record_pull(name):
        docker("pull", name)
        docker("tag", name, kept)
    docker("rmi", kept)

    old = await registry.deploy(backend, name)
    await registry.deploy(backend, registry.publish("b"))
    assert not exists(old)


async def test_pull_lists_no_unrelated_image(backend, registry):
    """With the containerd image store, each listed image delays the deployment."""
    with mock.patch.object(engine_api, "list_images", wraps=engine_api.list_images) as list_images:
        await registry.deploy(backend, registry.publish("a"))
    assert all(call.kwargs.get("filters") for call in list_images.call_args_list)


async def test_names_that_the_user_has_added_or_moved_stay(backend, registry):
    new = await registry.deploy(backend, registry.publish("a"))
    docker("tag", new, f"{registry.repository}:mine")
    old, new = new, await registry.deploy(backend, name := registry.publish("b"))
    assert registry.list_tags() == {"mine", "b"}

    docker("tag", old, name)
    await registry.deploy(backend, registry.publish("c"))
    assert (exists(new), registry.list_tags()) == (False, {"mine", "b", "c"})


async def test_image_of_a_stopped_container_stays_until_that_is_gone(fleet, backend, registry):
    await registry.deploy(backend, name := registry.publish("a"))
    docker("create", "--name", f"{fleet}-own", name, "none")
    try:
        await registry.deploy(backend, registry.publish("b"))
        assert registry.list_tags() == {"a", "b"}
    finally:
        docker("rm", f"{fleet}-own")

    await registry.deploy(backend, registry.publish("c"))
    assert registry.list_tags() == {"c"}


async def test_image_of_another_fleet_stays_until_that_releases_it(fleet, backend, registry):
    await registry.deploy(backend, name := registry.publish("a"))
    async with open_backend(f"{fleet}-other") as other:
        await registry.deploy(other, name)
        await registry.deploy(backend, registry.publish("b"))
        assert registry.list_tags() == {"a", "b"}
        await other.remove_artifacts()

    await registry.deploy(backend, registry.publish("c"))
    assert registry.list_tags() == {"c"}


async def test_image_that_another_fleet_has_received_stays(fleet, backend, registry):
    old = await registry.deploy(backend, registry.publish("a"))
    docker("tag", old, f"loadbalancer-built:{fleet}-other-0123456789ab")

    await registry.deploy(backend, registry.publish("b"))
    assert registry.list_tags() == {"a", "b"}


async def test_image_of_a_swarm_service_stays(backend, registry):
    """The engine of these tests is in no Swarm, so the manager's responses are simulated."""
    await registry.deploy(backend, name := registry.publish("a"))
    service = {"Spec": {"TaskTemplate": {"ContainerSpec": {"Image": f"{name}@sha256:{'0' * 64}"}}}}

    with (
        mock.patch.object(backend._docker.system, "info", return_value={"Swarm": {"ControlAvailable": True}}),
        mock.patch.object(backend._docker.services, "list", return_value=[service]),
    ):
        await registry.deploy(backend, registry.publish("b"))
    assert registry.list_tags() == {"a", "b"}


async def test_image_stays_if_the_load_balancer_dies_before_the_record(fleet, backend, registry):
    async with open_backend(fleet) as killed:
        with mock.patch.object(pulled, "tag_image", side_effect=RuntimeError), pytest.raises(RuntimeError):
            await killed.resolve(ServiceSpec(image=registry.publish("a")))

    await registry.deploy(backend, registry.publish("a"))
    await registry.deploy(backend, registry.publish("b"))
    assert registry.list_tags() == {"a", "b"}


async def test_forgotten_service_leaves_its_images_to_the_user(backend, registry):
    await registry.deploy(backend, registry.publish("a"))
    await backend.remove_artifacts()

    await registry.deploy(backend, registry.publish("b"))
    assert registry.list_tags() == {"a", "b"}


async def test_failed_check_removes_nothing_and_fails_no_deployment(backend, registry):
    await registry.deploy(backend, registry.publish("a"))

    # If the backend's watcher got this error too, the engine would count as down, and keep the network.
    failing = mock.Mock(wraps=engine_api, list_containers=mock.AsyncMock(side_effect=BackendError("no")))
    with mock.patch.object(pulled, "engine_api", failing):
        await registry.deploy(backend, registry.publish("b"))
    assert registry.list_tags() == {"a", "b"}


async def test_image_that_is_removed_after_its_lookup_is_pulled_again(backend, registry):
    docker("pull", name := registry.publish("a"))
    removals = [name]

    def remove_once(_):
        if removals:
            docker("rmi", removals.pop())

    with mock.patch.object(pulled.PulledImages, "spare", side_effect=remove_once):
        assert exists(await registry.deploy(backend, name))
