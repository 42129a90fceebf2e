"""Many `/add` and `/rm` at once, with containers and under load."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import list_containers
from tests.support.harness import eventually, request
from tests.support.load import background_load

pytestmark = pytest.mark.usefixtures("images")

ARRIVALS = (LogCode.CHANGE_QUEUED, LogCode.REPLICA_STARTING, LogCode.REPLICA_DRAINING)


def test_additions_and_removals_in_turn_lose_no_request(fleet):
    with DockerBalancer(fleet, replicas=3) as lb, ThreadPoolExecutor(50) as pool:
        with background_load(lb.request_status) as statuses:
            replies = []
            for path in ["/add?n=1", "/rm?n=1"] * 25:
                mark = lb.mark()
                replies.append(pool.submit(request, lb.port, "GET", path, timeout=500))
                eventually(lambda mark=mark: lb.logged(*ARRIVALS, after=mark), "the command has arrived")
            assert [reply.result().status for reply in replies] == [200] * 50

        assert lb.members() == lb.names
        assert len(list_containers(fleet)) == 3
        assert set(statuses) == {200}
