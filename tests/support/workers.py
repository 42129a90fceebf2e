"""Options for proxy processes, and their ids and request counts."""

import re
from contextlib import suppress
from pathlib import Path

from tests.support.harness import LoadBalancer, replica_command

WORKER_OPTIONS = ("--command", replica_command("odd"), "--workers", "2")


def get_worker_pids(lb: LoadBalancer) -> list[int]:
    pid = lb.process.pid
    found = []
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
            if b"workers.worker" in Path(f"/proc/{child}/cmdline").read_bytes():
                found.append(int(child))
    return found


def get_request_count(lb: LoadBalancer) -> int:
    text = lb.call("GET", "/lb/metrics").body.decode()
    return sum(
        int(float(count)) for count in re.findall(r"^lb_requests_total\{.*\} (\S+)$", text, re.MULTILINE)
    )
