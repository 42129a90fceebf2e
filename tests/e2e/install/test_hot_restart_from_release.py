"""A hot restart from release 1.14.0 keeps its replicas and its running jobs."""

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
from tests.support.harness import eventually
from tests.support.hot_restart import LONG_HEAD_TIMEOUT, hot_restart_and_drain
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
