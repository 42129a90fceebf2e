"""With hedges, each client gets one whole response, and nothing stays in flight."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, quote_path, replica_command, request


def count_in_flight(lb):
    return sum(replica["in_flight"] for replica in lb.state().values())


@pytest.mark.smoke
@pytest.mark.parametrize(
    "options",
    [(), ("--buffering", "on"), ("--upstream-protocol", "h2c", "--workers", "2")],
    ids=["plain", "buffered", "h2c with proxy processes"],
)
def test_second_replica_serves_a_waiting_read(options, tmp_path):
    access_log = tmp_path / "access.log"
    with LoadBalancer(
        *("--command", replica_command("hedged"), "--env", f"CLAIMS={tmp_path}", "--heartbeat-timeout", "60"),
        *("--hedge-after", "0.3", "--access-log-file", str(access_log), *options),
        replicas=2,
    ) as lb:
        if "--workers" in options:
            lb.wait_for(LogCode.WORKERS_READY)

        for size in (1, 50_000, 5_000_000):
            reply = lb.call("GET", f"/{size}?{size}")
            assert (reply.status, len(reply.body)) == (200, size)
        eventually(lambda: count_in_flight(lb) == 0, "the losers have ended")

        with socket.create_connection(("127.0.0.1", lb.port)) as client:
            client.sendall(b"GET /never HTTP/1.1\r\nHost: localhost\r\n\r\n")
            eventually(lambda: count_in_flight(lb) == 2, "both replicas have the request")
        eventually(lambda: count_in_flight(lb) == 0, "both requests have ended with their client")

        assert b'lb_retries_total{reason="hedge"} 4' in lb.call("GET", "/lb/metrics").body

    records = [json.loads(line) for line in access_log.read_text().splitlines()]
    assert sorted(record["status"] for record in records if "hedge" in record) == [200, 200, 200, 499]


def test_proxy_processes_hedge_for_a_stuck_replica_on_probation(tmp_path):
    fault = tmp_path / "fault.json"
    command = f"{replica_command('sick')} {quote_path(fault)} 0"
    with LoadBalancer("--command", command, "--workers", "2", replicas=2) as lb:
        lb.wait_for(LogCode.WORKERS_READY)
        fault.write_text(json.dumps({"replicas": [1], "stuck_every": 1}))

        def give_up_soon(page):
            with suppress(TimeoutError):
                request(lb.port, "GET", f"/page/{page}?0", timeout=1.5)

        # The condition `stuck` can appear before the probation, which needs further requests as evidence.
        def have_responses():
            list(pool.map(give_up_soon, range(30)))
            return all(future.done() for future in patient)

        with ThreadPoolExecutor(40) as pool:
            patient = [pool.submit(lb.call, "GET", f"/page/{page}?0") for page in range(10)]
            eventually(lambda: lb.state()["Server-1"]["in_flight"], "a request waits on the stuck replica")
            eventually(have_responses, "the waiting requests have their responses")

            # Without `hedge-after`, only a probation sends a waiting request to the other replica.
            assert [future.result().status for future in patient] == [200] * 10
