"""Replica processes outlast a change to only cron jobs, and the restart of the load balancer after it."""

from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.adoption_scenario import list_ids, run_application, write_config
from tests.support.harness import LoadBalancer, loadbalancer


def observe(lb: LoadBalancer) -> tuple[set[int], bool]:
    """Return the versions of all replicas and workers, and whether the added job exists."""
    processes = lb.call("GET", "/lb/processes").json["message"]["processes"]
    jobs = lb.call("GET", "/lb/cron").json["message"]["jobs"]
    versions = {replica["version"] for process in processes for replica in process["replicas"]}
    return versions, any(job["name"] == "sweep" for job in jobs)


def test_processes_are_adopted_in_the_version_of_the_cron_change(tmp_path: Path) -> None:
    file = write_config(tmp_path)
    with run_application(tmp_path, "--on-exit", "keep") as lb:
        ids = list_ids(lb)
        url = f"http://127.0.0.1:{lb.port}"
        file.write_text(file.read_text() + "\n[cron.sweep]\nschedule = '@yearly'\ncommand = 'true'\n")
        assert loadbalancer("apply", str(file), "--url", url).returncode == 0
        assert observe(lb) == ({2}, True)

        assert lb.stop() == 0
        mark = lb.mark()
        lb.start()
        lb.wait_for(LogCode.REPLICA_UP, 3, after=mark)
        assert observe(lb) == ({2}, True)
        assert loadbalancer("rollback", "--url", url).returncode == 0
        assert observe(lb) == ({1}, False)
        assert list_ids(lb) == ids
