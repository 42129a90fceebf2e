"""Stopping services for a move or for the restore of a project."""

from pathlib import PurePath
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.errors import BackendError, ConflictError
from loadbalancer.fleet.model.container_data import ContainerData, WrittenFile
from loadbalancer.platform.backup.data_export import DataExporter
from loadbalancer.platform.backup.quiescing import quiesce
from tests.support.control.rig import ControlPlaneRig, service_table


@pytest.mark.virtual_time
async def test_no_container_with_data_is_removed(world: ControlPlaneRig) -> None:
    await world.start(service_table("web"))
    engine = world.engines["web"]
    containers = set(engine.running)

    async def stop() -> None:
        async with quiesce(world.controllers):
            assert not engine.running

    async def move() -> None:
        await anext(DataExporter(world.controllers, mock.Mock()).export(is_move=True))

    database = WrittenFile(PurePath("/data/rows.db"), FileKind.DATABASE, PurePath("/data"))
    found = mock.AsyncMock(return_value=ContainerData("web-1", [database]))
    with mock.patch.object(world.lb.backends["web"], "inspect_files", found):
        for command in (stop, move):
            with pytest.raises(ConflictError, match=r"/data/rows\.db"):
                await world.lb.spawn(command())
        assert set(engine.running) == containers


@pytest.mark.virtual_time
async def test_move_warns_if_maintenance_mode_cannot_be_stored(world: ControlPlaneRig) -> None:
    await world.start(service_table("web"))
    exporter = DataExporter(world.controllers, mock.Mock())
    move = await world.lb.spawn(exporter._begin_move({""}))

    full = BackendError("the disk is full", code=ErrorCode.STORAGE_ERROR)
    with mock.patch.object(world.lb.backends["web"], "write_state", side_effect=full):
        result = await world.lb.spawn(exporter.confirm_move(move.lease.id))

    (warning,) = result["warnings"]
    assert "the disk is full" in warning
    assert not world.engines["web"].running
