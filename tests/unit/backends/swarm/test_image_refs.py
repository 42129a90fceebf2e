"""Which image a tag stands for when a Swarm deploys it."""

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.swarm.image_and_secret_refs import resolve_digest, resolve_image_reference
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion


@pytest.mark.parametrize(
    ("pull", "digests", "is_registry_up", "expected"),
    [
        ("missing", ["shop@sha256:old"], True, "sha256:new"),
        ("missing", ["shop@sha256:old"], False, "sha256:old"),
        ("never", ["shop@sha256:old"], True, "sha256:old"),
        ("missing", [], True, "sha256:id"),
    ],
)
async def test_checks_the_registry_for_a_tag_that_came_from_it(
    pull: str, digests: list[str], is_registry_up: bool, expected: str
) -> None:
    image = {"Id": "sha256:id", "RepoDigests": digests, "RootFS": {}}

    async def inspect(_: str) -> dict[str, Any]:
        return image

    async def pull_image(*_: object) -> AsyncIterator[dict[str, str]]:
        if is_registry_up:
            image["RepoDigests"] = ["shop@sha256:new"]
        yield {"status": "done"} if is_registry_up else {"error": "connection refused"}

    docker: Any = SimpleNamespace(images=SimpleNamespace(inspect=inspect))
    spec = ServiceSpec.model_validate({"image": "shop:latest", "pull": pull})
    with mock.patch.object(engine_api, "pull_image", pull_image):
        assert (await resolve_digest(docker, spec)).id == expected


@pytest.mark.parametrize("name", ["shop", "acme/shop"])
async def test_does_not_ask_docker_hub_about_a_build_in_the_containerd_store(name: str) -> None:
    details = {"Id": "sha256:id", "RepoDigests": [f"{name}@sha256:id"], "RootFS": {}}
    docker = mock.Mock()
    docker.images.inspect = mock.AsyncMock(return_value=details)
    spec = ServiceSpec(image=name)
    image = await resolve_digest(docker, spec)
    assert await resolve_image_reference(docker, ServiceVersion(spec=spec).with_image(image)) == "sha256:id"
    assert {call[0] for call in docker.mock_calls} == {"images.inspect"}
