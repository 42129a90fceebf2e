"""A command whose first word holds a secret gets an error that does not reveal it."""

import json
from collections.abc import AsyncIterator

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.streams.logs import make_line_reader
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.values.command_line import ASSIGNMENT_PROBLEM, mask_program
from loadbalancer.fleet.rules.exit_reasons import append_log_tail
from tests.support.control.rig import ControlPlaneRig, service_table


@pytest.mark.parametrize(
    ("word", "shown"),
    [("./bin/g++", "./bin/g++"), ("KEY=hunter2", "KEY=…"), ("psql -p hunter2", "psql…"), ("a://u:p@h", "a…")],
)
def test_only_a_name_is_shown(word: str, shown: str) -> None:
    assert mask_program(word) == shown


@pytest.mark.parametrize(
    "key",
    [
        "release-command",
        '[service.shop.cron.sweep]\nschedule = "@daily"\ncommand',
        "[service.shop.process.worker]\ncommand",
        '[service.shop.process.worker]\ncommand = "work"\nhealth-command',
    ],
)
@pytest.mark.virtual_time
async def test_invalid_command_is_not_quoted(world: ControlPlaneRig, key: str) -> None:
    with pytest.raises(SettingsError, match=key.rpartition("\n")[2]) as raised:
        await world.start(service_table("shop") + f'{key} = "prog \'hunter2"\n')
    assert "hunter2" not in str(raised.value)


@pytest.mark.virtual_time
async def test_run_refuses_an_assignment(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    response = await world.admin_request("POST", "/lb/jobs", {"command": ["KEY=hunter2", "prog"]})
    assert (world.last_error_code, world.migrations) == (ErrorCode.COMMAND_NOT_EXECUTABLE, [])
    assert "hunter2" not in json.dumps([response, world.log], default=str)


async def test_error_of_a_containers_init_process_is_masked() -> None:
    async def read_chunks(tail: int, follow: bool) -> AsyncIterator[str]:
        yield "[FATAL tini (7)] exec KEY=my hunter2 failed: No such file or directory\n"

    [[line]] = [lines async for lines in make_line_reader(read_chunks)(1, False)]
    reason = append_log_tail("exited with code 127", line)
    assert "hunter2" not in line + reason
    assert (reason.code, ASSIGNMENT_PROBLEM in reason) == (ErrorCode.COMMAND_NOT_EXECUTABLE, True)
