"""What `status` and the log say about replicas that do not pass a heartbeat within `start-timeout`."""

from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time
from tests.support.fleet.programs import STATUS_500, STATUS_503

pytestmark = pytest.mark.virtual_time

SHOP = service_table("shop", replicas=2) + "start-timeout = 10\n"


def fail_heartbeats(world, outcome):
    return mock.patch.object(world, "probe", mock.AsyncMock(return_value=outcome))


@pytest.mark.parametrize(("outcome", "is_advised"), [(STATUS_503, True), (STATUS_500, False)])
async def test_advice_to_accept_503_outlasts_the_restarts(world, outcome, is_advised):
    await world.start(SHOP)
    await world.settle()

    with fail_heartbeats(world, outcome):
        await advance_time(300)
        for _ in range(60):
            await advance_time(2)
            (problem,) = (await world.call("GET", "/shop/status"))["problems"]
            assert ("200-503" in problem["remedy"]) is is_advised

    assert ("longer to start" in str(world.log)) is not is_advised


async def test_scale_that_times_out_advises_more_time_and_logs_no_traceback(world):
    await world.start(service_table("shop", replicas=0) + "start-timeout = 10\n")
    await world.settle()

    with fail_heartbeats(world, STATUS_503):
        status, message = await world.admin_request("POST", "/add", {"n": 1, "hostnames": []})

    assert (status, "longer to start" in str(message)) == (500, True)
    assert len(world.logged(LogCode.REQUEST_FAILED)) == 1
    assert not world.logged_exceptions()
