"""The log does not claim to start or stop a server that runs elsewhere."""

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry.text_log import TextStyle, format_record
from tests.support.harness import LoadBalancer, free_port


@pytest.mark.wording
def test_unreachable_server_is_awaited_instead_of_started():
    upstream = f"http://127.0.0.1:{free_port()}"
    with LoadBalancer("--backend", "process", "--upstream", upstream, replicas=None) as lb:
        record = lb.wait_for(LogCode.REPLICA_STARTING)

    assert "Waiting for" in format_record(record | {"restarts": 1}, TextStyle())
    assert "no longer used" in format_record(lb.wait_for(LogCode.REPLICA_REMOVED), TextStyle())
