"""A hot restart from release 1.14.0 keeps its replicas and its running jobs."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from analysis.chaos.strict_load import StrictLoad
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.token_files import get_token_file, load_token
from tests.support.adoption_scenario import (
    check_counter,
    describe_job,
    get_last_backup,
    is_running,
    list_ids,
    run_application,
    start_backup,
)
from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.hot_restart import (
    LONG_HEAD_TIMEOUT,
    hot_restart,
    hot_restart_and_drain,
    list_proxy_processes,
)
from tests.support.releases import (
    BEFORE_2_0,
    Installation,
)


@pytest.mark.skipif(sys.platform != "linux", reason="a hot restart needs Linux")
def test_a_hot_restart_from_a_release_disturbs_nothing(tmp_path: Path) -> None:
    installation = Installation(BEFORE_2_0, tmp_path / "release")
    token = load_token(get_token_file(tmp_path / "state" / "loadbalancer", "default"))
    credentials = {"Authorization": f"Bearer {token}"}

    with run_application(tmp_path, *LONG_HEAD_TIMEOUT, **installation.env) as lb:
        ids = list_ids(lb)
        job = start_backup(lb)
        installation.upgrade()
        with StrictLoad(lb.port) as load, StrictLoad(lb.port, "/lb/resume", credentials) as admin_load:
            hot_restart_and_drain(lb)
        assert (*load.outcomes, *admin_load.outcomes) == ("200", "200")
        assert list_ids(lb) == ids
        check_counter(lb)

        (tmp_path / "go").touch()
        eventually(lambda: get_last_backup(lb)["exit_status"] == 7, "cron has the result")
        assert describe_job(lb, job)["output"] == ["begun", "ended"]
        lb.assert_not_logged(LogCode.STANDBY_LOST, LogCode.REPLICA_DOWN)
        assert lb.call("GET", "/lb/deploy").json["message"]["state"] == "idle"
        assert lb.stop() == 0
        assert not any(map(is_running, ids.values()))


@pytest.mark.linux("a hot restart")
def test_a_proxy_process_that_restarts_after_the_installation_serves_for_the_release(tmp_path: Path) -> None:
    def get_statuses() -> list[int]:
        return [lb.call("GET", path).status for path in ("/home", "/staff")]

    installation = Installation(BEFORE_2_0, tmp_path / "release")
    (config := tmp_path / "lb.toml").write_text(
        f"[service.shop]\ncommand = {json.dumps(replica_command('plain'))}\nreplicas = 1\n"
        '[service.shop.route."/staff"]\nallow = "203.0.113.0/24"\n'
    )

    with LoadBalancer("--config", str(config), "--workers", "2", replicas=None, env=installation.env) as lb:
        lb.wait_for(LogCode.READY)
        installation.upgrade()
        for pid in list_proxy_processes(lb):
            os.kill(pid, signal.SIGKILL)
        lb.wait_for(LogCode.WORKER_LOST, 2)
        assert get_statuses() == [200, 403]

        hot_restart(lb)
        assert get_statuses() == [200, 403]
        assert len(lb.logged(LogCode.WORKER_LOST)) == 2
