"""What a backend learns about a replica's data before it moves the replica to another node."""

from pathlib import PurePath
from unittest.mock import AsyncMock, Mock

import pytest

from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from tests.support.control.process_types import start
from tests.support.control.rig import ServiceBackend, service_table

DATABASE = WrittenFile(PurePath("/data/db.sqlite3"), FileKind.DATABASE, PurePath("/data"))


@pytest.mark.parametrize("problem", ["", "its node is unreachable"])
@pytest.mark.parametrize("files", [[], [DATABASE]])
@pytest.mark.virtual_time
async def test_only_files_that_were_found_prevent_a_move(world, monkeypatch, files, problem):
    monkeypatch.setattr(ServiceBackend, "set_data_loss_check", set_data_loss_check := Mock())
    await start(world, service_table("shop"))
    world.lb.backends["shop"].inspect_files = AsyncMock(return_value=ContainerData("shop-1", files, problem))

    (find_data_loss,) = set_data_loss_check.call_args.args
    instance = world.controllers["shop"].pool.replica_set.get_member("shop-1").instance
    assert bool(await find_data_loss(instance, False)) is bool(files or problem)

    loss = await find_data_loss(instance, True)

    if files:
        assert "/data/db.sqlite3" in loss.summary
        assert loss.remedies
    else:
        assert loss is None
