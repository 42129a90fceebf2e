"""What a plan and a rollback say about the volumes that the next version no longer shows."""

from collections.abc import Sequence
from contextlib import nullcontext
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import to_notes
from loadbalancer.config.container_template import ContainerTemplate
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError, ConflictError
from loadbalancer.platform.control.data_facts import inspect_switch
from loadbalancer.platform.deploy.detached_data import DetachedData, find_detached_data
from loadbalancer.platform.plan.checks.volumes import (
    check_detached_volumes,
    check_hidden_volumes,
    check_returning_service,
    check_switch,
    reject_outdated_mounts,
)
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time


def make_spec(*volumes: str) -> ServiceSpec:
    return ServiceSpec(image="shop", volumes=volumes)


@pytest.mark.parametrize(("planned", "warnings"), [("second:/uploads", 1), ("first:/uploads", 0)])
def test_plan_warns_if_the_file_drops_a_volume_that_a_rollback_has_unmounted(
    planned: str, warnings: int
) -> None:
    notes = to_notes(
        check_detached_volumes("web", make_spec(), make_spec(planned), make_spec("first:/uploads"))
    )

    assert len(notes) == warnings
    assert all("first" in note["message"] and "cost" not in note for note in notes)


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
    notes = check_hidden_volumes("web", make_spec(*running), make_spec("uploads:/data/uploads"))

    assert len(list(notes)) == warnings


@pytest.mark.parametrize(
    ("running", "named", "seeded", "is_refused"),
    [
        (["all:/data"], ["up:/data/up"], ["all:/data"], True),
        (["all:/data"], [], ["up:/data/up", "all:/data"], True),
        (["all:/data", "up:/data/up"], ["up:/data/up"], ["all:/data"], False),
        (["all:/data"], ["/etc/key:/data/key:ro"], ["all:/data"], False),
        (["all:/data"], ["all:/data", "up:/data/up"], [], False),
        (["pg17:/data"], ["pg16:/data"], [], False),
    ],
)
def test_only_an_outdated_copy_stops_a_rollback(running, named, seeded, is_refused):
    with pytest.raises(ConflictError) if is_refused else nullcontext():
        reject_outdated_mounts("web", running, ServiceVersion(spec=make_spec(*named)), seeded)


@pytest.mark.parametrize(("planned", "is_advised"), [("all:/data", False), ("other:/data/up", True)])
def test_widening_does_not_advise_to_mount_the_inner_volume_again(planned, is_advised):
    running = make_spec("up:/data/up")

    (note,) = to_notes(check_detached_volumes("web", running, make_spec(planned), running))

    assert ("up:/data/up" in note["message"]) == is_advised


def test_a_named_volume_takes_over_an_anonymous_one():
    (note,) = to_notes(check_detached_volumes("web", make_spec("/data"), make_spec("rows:/data")))

    assert "the volume rows takes over /data" in note["message"]


def make_backend(seeded: Sequence[str] = (), declared: Sequence[Sequence[str]] = ((), ())) -> mock.Mock:
    """`seeded` belongs to version 1, and `declared` has the volumes of the images of versions 1 and 2."""
    backend = mock.Mock()
    backend.volume_seeder().list_seeded_volumes = mock.AsyncMock(
        side_effect=lambda version: seeded if version.number == 1 else ()
    )
    backend.list_image_volumes = mock.AsyncMock(side_effect=lambda version: declared[version.number - 1])
    return backend


@pytest.mark.parametrize(
    ("seeded", "declared", "volume", "questions"),
    [
        (["first:/uploads"], [], "second:/uploads", [True]),
        (["first:/uploads"], [], "first:/uploads", []),
        ([], ["/uploads"], "other:/data", [True]),
    ],
)
async def test_rollback_names_the_volumes_that_the_running_spec_lacks(
    seeded: list[str], declared: list[str], volume: str, questions: list[bool]
) -> None:
    running = ServiceVersion(number=1, spec=make_spec())
    target = ServiceVersion(number=2, spec=make_spec(volume))
    service = mock.Mock(backend=make_backend(seeded, [declared, []]))
    service.desired.served = {1: None, 2: None}

    notes = to_notes(check_switch(await inspect_switch("web", service, running, target)))

    assert ["cost" in note for note in notes] == questions


def make_compose_spec(*volumes: str) -> ServiceSpec:
    template = ContainerTemplate(image="shop", image_id=f"sha256:{0:064}", volumes=volumes)
    return ServiceSpec(container_template=template)


ANONYMOUS = ("the anonymous volume at /up",)
HIDDEN = ("/up in the volume all",)


@pytest.mark.parametrize(
    ("old", "new", "backend", "detached"),
    [
        (make_spec(), make_spec("up:/up"), make_backend(), DetachedData(if_failed=("the volume up",))),
        (make_spec(), make_spec("up:/up"), make_backend(["up:/up"]), DetachedData()),
        (make_compose_spec("up:/up"), make_compose_spec("up:/data"), make_backend(), DetachedData()),
        (make_compose_spec(), make_compose_spec("/up"), make_backend(), DetachedData(if_failed=ANONYMOUS)),
        (make_compose_spec("/up"), make_compose_spec(), make_backend(), DetachedData()),
        (make_spec(), make_spec(), make_backend(declared=[[], ["/up"]]), DetachedData(if_failed=ANONYMOUS)),
        (make_spec(), make_spec(), make_backend(declared=[["/up"], []]), DetachedData(if_done=ANONYMOUS)),
        (make_spec(), make_spec(), make_backend(declared=[["/up"], ["/up"]]), DetachedData()),
        (
            make_spec(),
            make_spec(),
            make_backend(declared=[["/up/a"], ["/up"]]),
            DetachedData(("the anonymous volume at /up/a",), ANONYMOUS),
        ),
        (
            make_spec("all:/"),
            make_spec("all:/"),
            make_backend(declared=[[], ["/up"]]),
            DetachedData(HIDDEN, ANONYMOUS),
        ),
        (
            make_spec("all:/"),
            make_spec("all:/"),
            make_backend(declared=[["/up"], []]),
            DetachedData(ANONYMOUS, HIDDEN),
        ),
        (make_spec("all:/"), make_spec("all:/", "up:/up"), make_backend(["up:/up"]), DetachedData()),
    ],
)
async def test_deployment_finds_the_volumes_that_only_one_version_mounts(
    old: ServiceSpec, new: ServiceSpec, backend: mock.Mock, detached: DetachedData
) -> None:
    versions = ServiceVersion(number=1, spec=old), ServiceVersion(number=2, spec=new)

    assert await find_detached_data(backend, *versions) == detached


@pytest.mark.virtual_time
@pytest.mark.parametrize(("method", "path"), [("POST", "rollback"), ("DELETE", "deploy")])
@pytest.mark.parametrize("is_abort", [False, True])
@pytest.mark.parametrize("is_dry_run", [False, True])
async def test_an_outdated_copy_refuses_a_rollback_but_no_abort(
    world, monkeypatch, method, path, is_abort, is_dry_run
):
    await world.start(service_table("shop", volume="up:/data/up"))
    await world.apply(service_table("shop", volume="all:/data", bake=60))
    await (advance_time(10) if is_abort else world.settle())

    async def list_seeded_volumes(version):
        if is_abort:
            raise BackendError("the engine cannot tell")
        return ["all:/data"] if version.number == 1 else []

    seeder = mock.AsyncMock(list_seeded_volumes=list_seeded_volumes)
    monkeypatch.setattr(world.controllers["shop"].service.backend, "volume_seeder", lambda: seeder)

    body = {"check": True} if is_dry_run and method == "POST" else {}
    path += "?check=true" if is_dry_run and method == "DELETE" else "?consent=data"
    status, _ = await world.admin_request(method, f"/lb/services/shop/{path}", body)
    assert status < 300 if is_abort else (status, world.last_error_code) == (409, ErrorCode.VOLUME_OUTDATED)


@pytest.mark.parametrize(
    ("volume", "earlier", "is_asked"),
    [
        ("rows:/db/data", [], True),
        ("/srv/rows:/db/data/base", ["all:/db"], True),
        ("rows:/db/data", ["/db/data"], True),
        ("rows:/db/data", ["rows:/db/data"], False),
        ("all:/db", [], False),
        ("/db/data", [], False),
        ("/srv/db.conf:/db/data/db.conf:ro", [], False),
    ],
)
def test_a_returning_service_may_not_hide_its_anonymous_volume(volume, earlier, is_asked):
    plan, edit = mock.Mock(), mock.Mock()
    edit.entry.options.volume = [volume]
    plan.state.retired_options = {edit.name: mock.Mock(volume=earlier)}
    plan.facts.data = {edit.name: mock.Mock(anonymous_paths=["/db/data"])}

    assert [finding.cost for finding in check_returning_service(plan, edit)] == ["data"] * is_asked
