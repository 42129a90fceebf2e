"""The content, the origin and the protection of images, which differ between the engine's image stores."""

from collections.abc import Iterator

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.backends.docker.client import connect
from loadbalancer.backends.swarm.image_and_secret_refs import resolve_digest, resolve_image_reference
from loadbalancer.config.image_record import ImageOrigin
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from tests.support.docker.backend import open_backend
from tests.support.docker.registry import FakeRegistry, build_registry_responses, serve_registry


def get_id(name: str) -> str:
    return docker("image", "inspect", "--format={{.Id}}", name)


def build(name: str, text: str) -> str:
    docker("build", "--tag", name, "-", stdin=f"FROM scratch\nWORKDIR /app\nENV TEXT={text}{name}\n")
    return get_id(name)


def list_protected(fleet: str) -> set[str]:
    return {*docker("images", "--quiet", "--no-trunc", f"loadbalancer-kept:{fleet}-*").split()}


@pytest.fixture
def name() -> Iterator[str]:
    """Yield the name of an image that a registry has."""
    with serve_registry() as name:
        FakeRegistry.pages = build_registry_responses(f"old {name}")
        yield name
    if image_ids := {*docker("images", "--quiet", name.rpartition(":")[0]).split()}:
        docker("rmi", "--force", *image_ids)


async def test_image_is_protected_before_the_state_names_it(fleet: str, name: str) -> None:
    spec = ServiceSpec(image=name)
    async with open_backend(fleet) as backend:
        serving = build(name, "serving")
        await backend.resolve(spec)
        migrating = build(name, "migrating")
        await backend.resolve(spec)
        later = build(name, "later")
        await backend.find_image(spec)
        await backend.retain_artifacts({serving})
        assert list_protected(fleet) == {serving, migrating}

        await backend.resolve(spec)  # The migration has failed, and the next deployment begins.
        await backend.retain_artifacts({serving})
        assert list_protected(fleet) == {serving, later}
        await backend.remove_artifacts()
        assert list_protected(fleet) == set()


async def test_cached_build_has_the_same_content(fleet: str, name: str) -> None:
    spec = ServiceSpec(image=name)
    async with open_backend(fleet) as backend:
        build(name, "one")
        image = await backend.resolve(spec)
        build(name, "one")
        assert image.has_same_content(await backend.find_image(spec))
        build(name, "two")
        assert not image.has_same_content(await backend.find_image(spec))


async def test_swarm_keeps_a_local_build_whose_name_a_registry_has(name: str) -> None:
    spec = ServiceSpec(image=name)
    built = build(name, "new")
    async with connect() as engine:
        image = await resolve_digest(engine, spec)
        reference = await resolve_image_reference(engine, ServiceVersion(spec=spec).with_image(image))
    assert (image.origin, reference, get_id(name)) == (ImageOrigin.LOCAL, built, built)


async def test_swarm_follows_a_tag_that_it_has_pulled(name: str) -> None:
    spec = ServiceSpec(image=name)
    async with connect() as engine:
        old = await resolve_digest(engine, spec)
        FakeRegistry.pages = build_registry_responses(f"new {name}")  # The registry drops the old image.
        new = await resolve_digest(engine, spec)
        assert old.origin is new.origin is ImageOrigin.PULLED
        assert f"/v2/hello/manifests/{new.id}" in FakeRegistry.pages
        FakeRegistry.pages = {}
        assert await resolve_digest(engine, spec) == new


async def test_swarm_pins_an_image_that_the_user_has_pulled(name: str) -> None:
    docker("pull", name)
    spec = ServiceSpec(image=name, pull="never")
    async with connect() as engine:
        image = await resolve_digest(engine, spec)
        reference = await resolve_image_reference(engine, ServiceVersion(spec=spec).with_image(image))
    assert reference == docker("image", "inspect", "--format={{index .RepoDigests 0}}", name)
