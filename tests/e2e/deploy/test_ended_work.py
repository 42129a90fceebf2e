"""What commands say about the work that they end or leave running, with process replicas."""

import json
import re
import shlex
import sys
from contextlib import chdir
from unittest import mock

import pytest

from loadbalancer.artifacts.backup.file import BackupReader
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.backup import BackupDownload
from loadbalancer.cli.errors import ConnectionLostError
from tests.support.deployments import assert_succeeds, url_of
from tests.support.harness import LoadBalancer, loadbalancer

PROJECT = """
[service.shop]
folder = "."
command = "'{python}' -m http.server --bind 127.0.0.1 $PORT"
replicas = 1
bake = 0
{keys}
[service.shop.process.slow]
command = "sh -c 'trap : TERM; while :; do sleep 0.2; done'"
stop-timeout = 2
replicas = {count}
[service.shop.process.quick]
command = "sleep 600"
[service.shop.cron.bill]
schedule = "0 0 29 2 *"
command = "sleep 600"
"""


class Shop:
    def __init__(self, folder, lb):
        self.folder = folder
        self.lb = lb

    def run(self, *arguments):
        with chdir(self.folder):
            result = loadbalancer(*map(str, arguments), "--url", url_of(self.lb))
        assert_succeeds(result)
        return result.stderr

    def up(self, keys="", count=1):
        self.folder.mkdir(exist_ok=True)
        (self.folder / "index.html").write_text("shop")
        (self.folder / "lb.toml").write_text(PROJECT.format(python=sys.executable, keys=keys, count=count))
        return self.run("up")


@pytest.fixture
def shop(tmp_path):
    env = {"XDG_STATE_HOME": str(tmp_path / "state")}
    with LoadBalancer("--backend", "process", "--empty", replicas=None, env=env) as lb:
        yield Shop(tmp_path / "shop", lb)


def list_killed(output):
    return sorted(re.findall(r"^warning: shop: (shop-\S+)", output, re.MULTILINE))


def test_commands_name_only_the_workers_that_they_kill(shop):
    assert not list_killed(shop.up(count=2))
    assert list_killed(shop.run("restart", "quick", "slow")) == ["shop-slow-1", "shop-slow-2"]
    assert list_killed(shop.up()) == ["shop-slow-2"]
    assert list_killed(shop.up('env = { EDIT = "1" }')) == ["shop-slow-1"]


def test_move_records_and_names_a_cron_run_that_starts_during_its_download(shop, tmp_path):
    download = BackupDownload._download_data

    def start_job_first(*arguments):
        assert shop.lb.call("POST", "/lb/cron/bill/run").status == 202
        download(*arguments)

    shop.up('persist = "data/"')
    with mock.patch.object(BackupDownload, "_download_data", start_job_first):
        output = shop.run("backup", tmp_path / "backup.tar", "--move")

    with (tmp_path / "backup.tar").open("rb") as file:
        record = BackupReader(file).manifest.services[0].state["cron"]["bill"]["last_run"]
    assert record["status"] == "cancelled"
    assert record["job"] in output
    assert list_killed(output) == ["shop-slow-1"]


def test_move_prints_the_command_that_stops_a_project_without_data(shop, tmp_path):
    shop.up()
    (command,) = re.findall(
        r"`loadbalancer (down .*?)`", shop.run("backup", tmp_path / "backup.tar", "--move")
    )
    assert list_killed(shop.run(*shlex.split(command))) == ["shop-slow-1"]


def test_one_resume_calls_off_the_move_of_several_services(shop, tmp_path):
    shop.up(
        'persist = "data/"\n[service.jobs]\nfolder = "."\n[service.jobs.process.mail]\ncommand = "sleep 600"',
        count=0,
    )
    result = loadbalancer("backup", str(tmp_path / "backup.tar"), "--move", "--url", url_of(shop.lb))
    assert result.stdout.count("loadbalancer resume") == 1

    shop.run("resume")
    services = json.loads(shop.lb.call("GET", "/lb/status").body)["message"]["services"]
    assert [row["is_moved"] for row in services] == [False, False]


@pytest.mark.wording
def test_status_calls_the_replicas_of_a_moved_service_stopped(shop, tmp_path):
    shop.up('persist = "data/"', count=0)
    shop.run("backup", tmp_path / "backup.tar", "--move")

    output = loadbalancer("status", "--once", "--url", url_of(shop.lb)).stdout
    assert re.findall(r"^(\S+)\tstopped\t", output, re.MULTILINE) == ["shop-1", "shop-quick-1"]
    assert "restarted" not in output

    shop.run("resume")
    assert "stopped" not in loadbalancer("status", "--once", "--url", url_of(shop.lb)).stdout


@pytest.mark.wording
def test_interrupted_move_says_whether_the_services_start_again(shop, tmp_path):
    def move(step, error):
        with mock.patch.object(AdminClient, step, side_effect=error):
            result = loadbalancer("backup", str(tmp_path / step), "--move", "--url", url_of(shop.lb))
        return result.stderr

    shop.up('persist = "data/"', count=0)
    assert "move is called off" in move("export_data", KeyboardInterrupt)
    assert "move is called off" in move("export_data", ConnectionLostError("the connection broke"))

    # The server may have received the confirmation.
    output = move("confirm_move", KeyboardInterrupt)
    assert "loadbalancer status" in output
    assert "called off" not in output


@pytest.mark.wording
def test_commands_explain_their_side_effects(shop):
    shop.up()
    shop.run("scale", "quick=0")
    assert "0 replicas" in shop.run("restart", "quick")

    shop.run("pause", "--maintenance")
    assert "maintenance mode and the scaling to quick=0, so the next `up`" in shop.run("down")


@pytest.mark.wording
def test_removal_of_external_servers_ends_no_scaling(shop):
    shop.folder.mkdir()
    with LoadBalancer("--backend", "process", replicas=1) as server:
        (shop.folder / "lb.toml").write_text(f'[service.shop]\nupstream = "{url_of(server)}"\nbake = 0\n')
        shop.run("up")

        assert "scaling" not in shop.run("down")
