"""`/lb/openapi.json` is exact: schemathesis finds no answer that it does not describe.

`tests/unit/admin` compares its fields and bounds with the models.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import LoadBalancer, replica_command

CONFIG = """
[checks.negative_data_rejection]
# 414: a text that is too long for a field may be too long for a request target.
expected-statuses = [400, 401, 403, 404, 405, 413, 414, 429, 431]

[checks.positive_data_acceptance]
# 400: much depends on the fleet, such as the names that are in use.
expected-statuses = ["2xx", 400, 409, 413, 414]

[[operations]]
# 422: no schema can say that a piece is gzip, or that a digest names an upload.
include-path-regex = "^/lb/(uploads|folders|restore)"
checks.positive_data_acceptance.expected-statuses = ["2xx", 400, 409, 413, 414, 422]
checks.negative_data_rejection.expected-statuses = [400, 404, 405, 413, 414, 422, 431]
"""
SKIPPED = "/lb/(logs|deploy|jobs)$"
"""`/lb/logs` may go on for ever, and a deployment or a job would run any text as a program."""


@pytest.mark.long
def test_schemathesis_finds_nothing(tmp_path: Path) -> None:
    config = tmp_path / "schemathesis.toml"
    config.write_text(CONFIG)
    bounds = ("--max-replicas", "3", "--drain-timeout", "0.1", "--heartbeat-interval", "5")
    with LoadBalancer("--command", replica_command("odd"), *bounds, replicas=2) as lb:
        run = subprocess.run(
            [
                *(Path(sys.executable).with_name("schemathesis"), "--config-file", config, "run"),
                *(f"http://127.0.0.1:{lb.port}/lb/openapi.json", "--exclude-path-regex", SKIPPED),
                *("--phases", "coverage,fuzzing", "--max-examples", "10", "--seed", "1"),
                *("--header", f"Authorization: {lb.admin_headers['Authorization']}"),
                *("--request-timeout", "30", "--no-color", "--workers", "1"),
            ],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=600,
        )
        assert run.returncode == 0, run.stdout[-6000:] + run.stderr
        assert "Tested:" in run.stdout
        assert not [record for record in lb.read_log() if record.get("level") == "error"]
