"""A batch of output lines is logged exactly as the same lines are one by one."""

import re
import subprocess
import sys

import pytest

PROGRAM = r"""
import sys, structlog
from loadbalancer.telemetry import log_stream, logs

logs.configure(sys.argv[1], "info")
log = structlog.get_logger().bind(service="shop")
lines = ["plain", "", '"\\ é \x1b[31m \r \0', "<the line>"]

logs.log_lines(log.debug, "output", lines, code="replica_output", replica="S1")
logs.log_lines(log.info, "output", lines, code="replica_output", replica="S1")
for line in lines:
    log.info("output", code="replica_output", replica="S1", line=line)
log_stream.CLOSE_TIMEOUT_SECONDS = 60
log_stream.get_stderr_stream().close()
"""


@pytest.mark.parametrize("log_format", ["json", "text"])
def test_batch_has_the_format_and_level_of_single_records(log_format):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, log_format], stderr=subprocess.STDOUT)
    records = re.sub(rb"[\d-]+T[\d:.]+Z", b"TIME", output).splitlines()

    assert len(records) == 8
    assert records[:4] == records[4:]
