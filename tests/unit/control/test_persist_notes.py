"""What the plan of `up` says about the paths of `persist`."""

from typing import Any

import pytest

from tests.support.control.rig import ControlPlaneRig, scenario


async def up(
    world: ControlPlaneRig, project: str, name: str, paths: list[str], query: str = "", **edits: str
) -> Any:
    options = {"command": "serve", "host": name, "replicas": 1, "persist": paths, **edits}
    body = {"services": {name: {"options": options}}, "names": [name]}
    status, message = await world.admin_request("PUT", f"/lb/projects/{project}{query}", body)
    assert status == 200, message
    await world.settle()
    return message["plan"]["notes"]


@scenario
async def test_rename_after_down_needs_a_confirmation(world: ControlPlaneRig) -> None:
    await world.start("", backend="process")
    await up(world, "shop", "old", ["app.db"])
    await world.admin_request("DELETE", "/lb/projects/shop?services=old")
    await world.restart("kill", backend="process")

    (note,) = await up(world, "shop", "new", ["app.db"], "?check=true")
    assert (note["code"], note["needs_confirmation"]) == ("detaches_data", True)
    assert not await up(world, "shop", "old", ["app.db"], "?check=true")
    assert not await up(world, "blog", "new", ["app.db"], "?check=true")

    await up(world, "shop", "new", ["app.db"])
    await world.admin_request("DELETE", "/lb/projects/shop?services=new")
    assert not await up(world, "shop", "new", ["app.db"], "?check=true")
    for name in ("old", "new"):
        await world.admin_request("DELETE", f"/lb/retired/{name}")
    assert not await up(world, "shop", "new", ["app.db"], "?check=true")


@scenario
async def test_new_path_without_an_extension_gets_a_note_once(world: ControlPlaneRig) -> None:
    await world.start("", backend="process")
    paths = [".secret_key", "media/", "app.db"]
    (note,) = await up(world, "shop", "web", paths)
    assert ".secret_key" in note["message"]
    assert not await up(world, "shop", "web", paths)


@scenario
async def test_paths_are_compared_with_those_before_down(world: ControlPlaneRig) -> None:
    await world.start("", backend="process")
    await up(world, "shop", "old", ["media"])
    await world.admin_request("DELETE", "/lb/projects/shop?services=old")
    await world.settle()
    for name, paths in (("old", []), ("new", ["media/"])):
        (note,) = await up(world, "shop", name, paths, "?check=true")
        assert note["code"] == "detaches_data"


@pytest.mark.parametrize("stage", ["failed", "done"])
@scenario
async def test_path_counts_for_a_rename_until_its_removal_is_done(world: ControlPlaneRig, stage: str) -> None:
    await world.start("", backend="process")
    await up(world, "shop", "old", ["app.db", "media/"])
    command = "crash" if stage == "failed" else "serve"
    for variable in ("A=1", "A=2"):
        await up(world, "shop", "old", ["media/"], command=command, env=variable, bake="10")
        assert world.controllers["old"].status.stage == stage
    await world.restart("kill", backend="process")
    notes = await up(world, "shop", "new", ["app.db"], "?check=true")
    assert [note["needs_confirmation"] for note in notes] == ([True] if stage == "failed" else [])

    await world.admin_request("DELETE", "/lb/projects/shop?services=old")
    assert await up(world, "shop", "new", ["app.db"], "?check=true") == notes
