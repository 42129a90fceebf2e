"""The only replica crashes while its successor is starting."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from loadbalancer.cli.follow import restart_watcher
from tests.support.assertions import assert_mentions
from tests.support.harness import PYTHON, LoadBalancer, eventually, request
from tests.support.lost_replica import check_repair_during_deployment
from tests.support.sites import ProjectSite, SiteVersion


@pytest.mark.parametrize("workers", ["1", "2"])
def test_old_version_serves_again_and_the_deployment_goes_on(tmp_path, workers):
    (data := tmp_path / "data").mkdir()
    with LoadBalancer("--backend", "process", "--empty", "--workers", workers, replicas=None) as lb:
        check_repair_during_deployment(ProjectSite(lb, tmp_path / "shop", PYTHON), str(data))


def test_restart_says_what_the_replica_waits_for(tmp_path):
    (data := tmp_path / "data").mkdir()
    (data / "go").touch()
    with (
        LoadBalancer("--backend", "process", "--empty", replicas=None) as lb,
        mock.patch.object(restart_watcher, "print_note", wraps=restart_watcher.print_note) as print_note,
        ThreadPoolExecutor(1) as executor,
    ):
        site = ProjectSite(lb, tmp_path / "shop", PYTHON)
        site.up(SiteVersion("late_starter", {"DATA": str(data), "RELEASE": "one", "WAIT_FOR": "go"}, {}))
        (data / "go").unlink()
        (data / "one").unlink()

        restart = executor.submit(site.run, "restart")
        eventually((data / "one").exists, "the successor starts")
        request(site.port, "POST", "/crash", None, {"Host": "shop.test"})
        eventually(lambda: print_note.called, "the command reports the crash")

        (data / "go").touch()
        assert_mentions(
            restart.result(), "shop-1 is down", "code 9", "waits for its new instance", "restarted"
        )
