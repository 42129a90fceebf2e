"""`/rm` responds only when every replica that it removes has drained and stopped."""

from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from urllib.parse import quote

from loadbalancer.api.log_codes import LogCode
from tests.support.adoption_scenario import is_running
from tests.support.harness import LoadBalancer, eventually, replica_command


def test_rm_waits_for_the_slowest_replica(held: Path) -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "600")
    with LoadBalancer(*options, replicas=3) as lb, ThreadPoolExecutor() as pool:
        try:
            slow_request = pool.submit(lb.call, "GET", f"/hold?while={quote(str(held))}")
            eventually(lambda: any(row["in_flight"] for row in lb.state().values()), "a replica is busy")
            replicas = lb.state()
            first, last, busy = sorted(replicas, key=lambda name: replicas[name]["in_flight"])

            removal = pool.submit(lb.call, "DELETE", "/rm", {"n": 3, "hostnames": [first, busy, last]})
            lb.wait_for(LogCode.REPLICA_REMOVED, 2)
            # No event marks the absence of a response. A slow machine cannot make this assertion fail.
            assert not wait([removal], timeout=1).done
        finally:
            held.unlink()

        assert removal.result().json["message"] == {"N": 0, "replicas": []}
        assert not any(is_running(replica["id"]) for replica in replicas.values())
        assert slow_request.result().status == 200
