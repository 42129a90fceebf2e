"""No response and no log shows the name of a variable that may be a piece of a secret."""

import json

import pytest

from tests.support.control.process_types import process_table, start
from tests.support.control.rig import service_table

FIRST_LINE = "KEY=" + "Zx" * 32


@pytest.mark.parametrize(
    ("entries", "mask"),
    [
        ([FIRST_LINE, "s3cretAQ1w=="], "***"),
        ([FIRST_LINE, "s3cretA="], "***"),
        (["TOKEN:s3cret=="], "TOKEN:***"),
    ],
)
@pytest.mark.virtual_time
async def test_name_is_masked_wherever_variables_are_listed(world, entries, mask):
    without = service_table("shop", env=["EMPTY="]) + process_table("worker")
    with_secret = service_table("shop", env=["EMPTY=", *entries]) + process_table("worker", env=entries)
    await start(world, without)
    shown = []

    async def look():
        paths = ("/shop/env", "/shop/versions", "/shop/deploy", "/shop/replicas", "")
        shown.extend([await world.call("GET", path) for path in paths])

    shown.append(await world.apply(with_secret))
    await world.settle()
    await look()

    name, _, value = entries[-1].partition("=")
    assert (name, value) in world.controllers["shop"].service.desired.current_version.spec.env
    assert {"EMPTY", mask} <= {variable["name"] for variable in shown[1]["variables"]}

    shown.append(await world.apply(without, "?check=true"))
    shown.append(await world.call("POST", "/shop/rollback", {}))
    await look()
    await world.settle()
    await look()

    assert "s3cret" not in json.dumps(shown) + str(world.log)
