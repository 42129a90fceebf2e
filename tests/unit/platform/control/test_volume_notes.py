"""What a plan and a rollback say about the volumes that the next version no longer shows."""

from unittest import mock

import pytest

from loadbalancer.config.container_template import ContainerTemplate
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.control.data_checks import check_switch
from loadbalancer.platform.deploy.unshared_data import list_unshared_data
from loadbalancer.platform.plan.data_notes import check_detached_volumes, check_hidden_volumes


def make_spec(*volumes: str) -> ServiceSpec:
    return ServiceSpec(image="shop", volumes=volumes)


@pytest.mark.parametrize(("planned", "warnings"), [("second:/uploads", 1), ("first:/uploads", 0)])
def test_plan_warns_if_the_file_drops_a_volume_that_a_rollback_has_unmounted(
    planned: str, warnings: int
) -> None:
    notes = list(check_detached_volumes("web", make_spec(), make_spec(planned), make_spec("first:/uploads")))

    assert len(notes) == warnings
    assert all("first" in note["message"] and not note.get("needs_confirmation") for note in notes)


@pytest.mark.parametrize(
    ("running", "warnings"),
    [
        (["all:/data"], 1),
        (["all:/data", "uploads:/data/uploads"], 0),
        (["all:/data:ro"], 0),
        (["all:/data/up"], 0),
    ],
)
def test_rollback_warns_about_a_mount_that_hides_a_part_of_a_volume(
    running: list[str], warnings: int
) -> None:
    notes = check_hidden_volumes(make_spec(*running), make_spec("uploads:/data/uploads"))

    assert len(list(notes)) == warnings


@pytest.mark.parametrize(("volume", "questions"), [("second:/uploads", [True]), ("first:/uploads", [])])
async def test_rollback_asks_before_it_detaches_a_seeded_volume(volume: str, questions: list[bool]) -> None:
    running = ServiceVersion(number=1, spec=make_spec())
    target = ServiceVersion(number=2, spec=make_spec(volume))

    async def list_seeded_volumes(version: ServiceVersion) -> list[str]:
        return ["first:/uploads"] if version is running else []

    service = mock.Mock()
    service.desired.served = {1: None, 2: None}
    service.backend.volume_seeder().list_seeded_volumes = list_seeded_volumes

    assert [note["needs_confirmation"] for note in await check_switch(service, running, target)] == questions


@pytest.mark.parametrize(
    ("volume", "unshared"), [("first:/data", []), ("second:/uploads", ["the volume second"])]
)
async def test_unshared_data_includes_the_volumes_of_a_compose_service(
    volume: str, unshared: list[str]
) -> None:
    def make_compose_spec(volume: str) -> ServiceSpec:
        template = ContainerTemplate(image="shop", image_id=f"sha256:{0:064}", volumes=(volume,))
        return ServiceSpec(container_template=template)

    backend = mock.Mock(volume_seeder=lambda: None)
    old = ServiceVersion(number=1, spec=make_compose_spec("first:/uploads"))

    assert await list_unshared_data(backend, old, make_compose_spec(volume), persist=()) == unshared
