"""Policy files and weight 0 across edits, deployments, rollbacks and restarts."""

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.routing.policy_file import get_pick_function
from tests.support.control.rig import ControlPlaneRig, service_table


@pytest.mark.virtual_time
async def test_stored_policy_needs_no_file_and_cannot_block_a_start(world: ControlPlaneRig) -> None:
    policy, needed = world.file.with_name("my.py"), world.file.with_name("needed")
    needed.touch()
    policy.write_text(f"open({str(needed)!r}).close()\ndef pick(key, replicas): return replicas[0]")
    await world.start(service_table("shop"))
    await world.apply(service_table("shop", policy=str(policy)))

    policy.unlink()
    await world.restart("kill")
    assert (await world.call("GET", "/shop/ring"))["policy"] == "my.py"

    needed.unlink()
    get_pick_function.cache_clear()  # as in a new process
    await world.restart("kill")
    assert (await world.call("GET", "/shop/ring"))["policy"] == "consistent-hash"
    assert "line 1" in world.logged(LogCode.STORED_POLICY_FAILED)[-1]["reason"]
