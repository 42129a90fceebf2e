"""Which output the recorder copies to the load balancer's log."""

import time

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.inspector import InstanceInspector
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.platform.logs.archive import LogArchive
from loadbalancer.platform.logs.recorder import LogRecorder
from server.bookings.tracing import RequestTrace, continue_trace

SAMPLE = "loadbalancer-server:latest"


@pytest.mark.parametrize(
    ("spec", "number", "is_logged"),
    [
        pytest.param(ServiceSpec(image=SAMPLE), 1, True, id="the sample"),
        pytest.param(ServiceSpec(image=SAMPLE, command="python -m server likes"), 1, True, id="likes"),
        pytest.param(ServiceSpec(image="shop:2"), 1, False, id="an application"),
        pytest.param(ServiceSpec(image=""), 1, False, id="a process, whose backend logs it"),
        pytest.param(ServiceSpec(image=SAMPLE), 0, False, id="a job, whose runner logs it"),
    ],
)
async def test_only_the_prints_of_a_sample_container_are_logged(tmp_path, spec, number, is_logged):
    async def read_output(_tail, _follow):
        yield [RequestTrace(continue_trace(None)).format_log_line(), "a print"]

    instance = Instance(ReplicaIdentity("S1", number), ServiceVersion(spec=spec))
    instance.mark_started("id", "127.0.0.1", 1)
    instance.attach(InstanceInspector(read_output))
    archive = LogArchive(tmp_path, lambda: 2**24)
    recorder = LogRecorder(archive, time.time)

    with capture_logs() as records:
        recorder.record_replica(instance)
        await instance.wait_until_output_recorded()
    await recorder.close()
    await archive.close()

    output = [record for record in records if record["code"] == LogCode.REPLICA_OUTPUT]
    assert [(record["replica"], record["line"]) for record in output] == [("S1", "a print")] * is_logged
