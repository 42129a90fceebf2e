"""Volumes belong to a project, and the plan marks the steps that detach or share them."""

from itertools import permutations
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import to_notes
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan.checks.volumes import check_shared_volumes
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry
from tests.support.assertions import expect_error
from tests.support.control.rig import ControlPlaneRig


async def up(world: ControlPlaneRig, project: str, name: str, **options: Any) -> Any:
    options = {"image": f"{name}:1", "host": name, "replicas": 1, **options}
    body = {"services": {name: {"options": options}}, "names": [name]}
    _, message = await world.admin_request("PUT", f"/lb/projects/{project}?consent=data", body)
    await world.settle()
    return message


def list_marks(result: Any) -> list[tuple[str, bool]]:
    """Return the notes about data, except the one that every single replica with a volume gets."""
    notes = [note for note in result["plan"]["notes"] if "update-order" not in note["message"]]
    return [(note["code"], "cost" in note) for note in notes if note["code"].endswith(("_data", "_files"))]


@pytest.mark.smoke
@pytest.mark.parametrize("source", ["data", "/srv/data"])
@pytest.mark.virtual_time
async def test_second_project_must_declare_the_sharing(world: ControlPlaneRig, source: str) -> None:
    await world.start("")
    await up(world, "shop", "one", volume=f"{source}:/db")
    assert "project shop" in await up(world, "blog", "two", volume=f"{source}:/other")
    assert world.last_error_code is ErrorCode.VOLUME_IN_USE
    assert [*world.running_images()] == ["one"]
    assert list_marks(await up(world, "blog", "two", volume=f"{source}:/other", shared_volume=source)) == []


@pytest.mark.virtual_time
async def test_volume_keeps_its_owner_until_the_project_is_forgotten(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop", "one", volume="data:/db")
    await world.admin_request("DELETE", "/lb/projects/shop?services=one")
    await world.restart("kill")
    await up(world, "blog", "two", volume="data:/db")
    assert world.last_error_code is ErrorCode.VOLUME_IN_USE
    await world.admin_request("DELETE", "/lb/retired/one")
    assert list_marks(await up(world, "blog", "two", volume="data:/db")) == []


@pytest.mark.parametrize("name", ["one", "two"])
@pytest.mark.virtual_time
async def test_renamed_project_takes_its_volume_along(world: ControlPlaneRig, name: str) -> None:
    await world.start("")
    await up(world, "shop", "one", volume="data:/db")
    await up(world, "store", "two", volume="data:/db", renamed_from="shop/one")
    assert world.last_error_code is ErrorCode.VOLUME_IN_USE

    await world.admin_request("DELETE", "/lb/projects/shop?services=one")
    assert isinstance(await up(world, "store", name, volume="data:/db"), str)
    for _ in range(2):
        assert list_marks(await up(world, "store", name, volume="data:/db", renamed_from="shop/one")) == []
    assert list(world.running_images()) == [name]


@pytest.mark.slow
@pytest.mark.parametrize("order", [*permutations(("shop", "shop.staging", "blog"))], ids="-".join)
@pytest.mark.virtual_time
async def test_clashing_volume_stays_with_the_first_project(
    world: ControlPlaneRig, order: tuple[str, ...]
) -> None:
    owner, *others = order
    await world.start("")
    await up(world, owner, "first", volume="data:/db")
    for project, name in zip(others, ("second", "third"), strict=True):
        assert list_marks(await up(world, project, name, volume=f"{name}:/db")) == []
        before = world.running_images()
        for volume in ("data:/db", "data:/db:ro"):
            assert f"project {owner};" in await up(world, project, name, volume=volume, image="other:2")
            assert world.last_error_code is ErrorCode.VOLUME_IN_USE
        assert world.running_images() == before
        await world.restart("kill")
    assert list_marks(await up(world, owner, "first", volume="data:/db")) == []


@pytest.mark.virtual_time
async def test_removing_a_renamed_service_ends_the_sharing(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop", "one", volume="data:/db")
    body = {"services": {"two": {"options": {"image": "two:1", "volume": "data:/db"}}}, "names": ["two"]}
    _, result = await world.admin_request("PUT", "/lb/projects/shop?check=true", body)
    assert "loadbalancer down one" in result["plan"]["notes"][0]["message"]
    await world.admin_request("DELETE", "/lb/projects/shop?services=one")
    assert list_marks(await up(world, "shop", "two", volume="data:/db")) == []


@pytest.mark.parametrize(
    ("first", "second", "marks"),
    [
        ({}, {}, [("shares_data", True)]),
        ({"shared_volume": "data"}, {}, []),
        ({}, {"shared_volume": "data"}, []),
        ({}, {"volume": "data:/db:ro"}, []),
    ],
)
@pytest.mark.virtual_time
async def test_second_writer_in_one_project_needs_consent(world, first, second, marks):
    await world.start("")
    await up(world, "shop", "one", volume="data:/db", **first)

    options = {"image": "two:1", "host": "two", "volume": "data:/db", **second}
    body = {"services": {"two": {"options": options}}, "names": ["one", "two"]}
    assert list_marks((await world.admin_request("PUT", "/lb/projects/shop?check=true", body))[1]) == marks


def test_sharing_in_the_state_of_an_earlier_release_only_warns() -> None:
    shop, blog = (ServiceEntry(name=name, project=name, options={"volume": ["data:/db"]}) for name in "ab")
    owners = DesiredServiceList(wanted=(shop, blog)).find_volume_owners()
    [note] = to_notes(check_shared_volumes(blog, blog, {}, owners, ()))
    assert (note["code"], "cost" in note) == ("shares_data", False)


def test_making_a_read_only_volume_writable_counts_as_new_sharing() -> None:
    reader = ServiceEntry(name="blog", project="blog", options={"volume": ["data:/db:ro"]})
    writer = ServiceEntry(name="blog", project="blog", options={"volume": ["data:/db"]})
    owners = {"data": "shop"}

    [note] = to_notes(check_shared_volumes(reader, reader, {}, owners, ()))
    assert note["code"] == "shares_data"

    with expect_error(ConflictError, ErrorCode.VOLUME_IN_USE, "data", "shop"):
        to_notes(check_shared_volumes(writer, reader, {}, owners, ()))


@pytest.mark.virtual_time
async def test_a_detached_volume_and_a_second_writer_are_costs(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop", "one", volume="old:/db")
    assert list_marks(await up(world, "shop", "one", volume="new:/db")) == [("detaches_data", True)]
    await world.call("DELETE", "/one/deploy?consent=data")
    await world.settle()
    assert list_marks(await up(world, "shop", "one", volume="new:/db")) == [("detaches_data", True)]
    assert list_marks(await up(world, "shop", "renamed", volume="new:/db")) == [("shares_data", True)]


@pytest.mark.parametrize(
    ("image", "volume", "is_named"),
    [
        ("bad:1", "new:/db", True),
        ("bad:1", "new:/db:ro", False),
        ("bad:1", "old:/db", False),
        ("one:2", "new:/db", False),
    ],
)
@pytest.mark.virtual_time
async def test_failed_deployment_names_the_volume_that_leaves_the_site(
    world: ControlPlaneRig, image: str, volume: str, is_named: bool
) -> None:
    await world.start("")
    await up(world, "shop", "one", volume="old:/db")
    await up(world, "shop", "one", volume=volume, image=image)

    assert ("the volume new" in (await world.call("GET", "/one/deploy")).get("note", "")) == is_named
