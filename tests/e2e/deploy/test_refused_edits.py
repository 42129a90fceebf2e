"""The advice on a refused edit of a server's configuration works as it is printed."""

import json
import os
import re
import shlex
import signal

import bcrypt
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, LoadBalancer, eventually, loadbalancer

COMMAND = f"{PYTHON} -m http.server --bind 127.0.0.1 $PORT"
SERVER = ("--backend", "process", "--command", COMMAND)


def accept_edit(lb, output):
    assert lb.call("GET", "/").status == 403
    (command,) = re.findall(r"loadbalancer (apply --yes .*)", output)

    assert_succeeds(loadbalancer(*shlex.split(command)))
    assert lb.call("GET", "/").status == 200
    assert "refused" not in loadbalancer("status", "--url", url_of(lb)).stderr


@pytest.mark.linux("hot restarts")
def test_hot_restart_reports_a_refused_edit(tmp_path):
    (config := tmp_path / "my server.toml").write_text('allow = "10.0.0.0/8"\nprivate = "/a"')
    lb = LoadBalancer(*SERVER, "--config", str(config), replicas=1)
    lb.expect_error(LogCode.CONFIG_APPLY_FAILED)

    with lb:
        config.write_text("compress = true")
        result = loadbalancer("hot-restart", "--url", url_of(lb))
        assert (result.returncode, "serves now" in result.stdout) == (3, True)
        accept_edit(lb, result.stderr)


@pytest.mark.linux("hot restarts")
def test_hot_restart_reports_a_control_that_protects_nothing(tmp_path):
    (config := tmp_path / "server.toml").write_text("empty = true")
    lb = LoadBalancer("--backend", "process", "--config", str(config), replicas=None)
    lb.expect_error(LogCode.ACCESS_CONTROL_INEFFECTIVE)

    with lb:
        config.write_text('empty = true\nallow = "10.0.0.0/8"')
        result = loadbalancer("hot-restart", "--url", url_of(lb))
        assert (result.returncode, "allow in" in result.stderr) == (3, True)

        config.write_text("empty = true")
        result = loadbalancer("hot-restart", "--url", url_of(lb))
        assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.linux("hot restarts")
@pytest.mark.parametrize("how", ["sighup", "apply"])
def test_status_names_an_option_until_the_restart_that_it_needs(tmp_path, how):
    def read_status():
        return loadbalancer("status", "--url", url_of(lb)).stderr

    (config := tmp_path / "server.toml").write_text("admin-guests = true\ncompress = true")
    with LoadBalancer(*SERVER, "--config", str(config), replicas=1) as lb:
        config.write_text("compress = true")
        if how == "sighup":
            lb.process.send_signal(signal.SIGHUP)
            lb.wait_for(LogCode.CONFIG_REQUIRES_RESTART)
        else:
            assert_succeeds(loadbalancer("apply", str(config), "--url", url_of(lb)))

        assert "admin-guests" in read_status()
        (command,) = re.findall(r"loadbalancer (hot-restart .*)", read_status())
        assert_succeeds(loadbalancer(*shlex.split(command)))
        assert "admin-guests" not in read_status()


def test_a_server_without_a_file_is_not_told_to_edit_one():
    lb = LoadBalancer(*SERVER, replicas=1, env={"LB_ALLOW": "10.0.0.0/8"})
    lb.expect_error(LogCode.CONFIG_APPLY_FAILED)

    with lb:
        lb.stop()
        del lb._env["LB_ALLOW"]
        lb.start()

        output = loadbalancer("status", "--url", url_of(lb)).stderr
        assert not re.search("FILE|SIGHUP", output)
        accept_edit(lb, output)


def test_a_reload_of_the_users_does_not_end_a_refusal(tmp_path):
    (users := tmp_path / "users").write_text(f"ann:{bcrypt.hashpw(b'secret', bcrypt.gensalt(4)).decode()}")
    lb = LoadBalancer(*SERVER, "--basic-auth-file", str(users), replicas=1, env={"LB_PRIVATE": "/a"})
    lb.expect_error(LogCode.CONFIG_APPLY_FAILED)

    with lb:
        lb.stop()
        del lb._env["LB_PRIVATE"]
        lb.start()

        users.unlink()
        lb.process.send_signal(signal.SIGHUP)
        eventually(lambda: str(users) in str(lb.call("GET", "/lb/services").json), "the reload has ended")
        assert "private" in loadbalancer("status", "--url", url_of(lb)).stderr


def test_the_only_service_can_be_renamed(tmp_path):
    table = f"folder = '{tmp_path / 'app'}'\ncommand = {json.dumps(COMMAND)}\npersist = 'uploads/'\n"
    config = write_files(tmp_path, {"app/index.html": "", "lb.toml": f"[service.shop]\n{table}"}) / "lb.toml"

    with LoadBalancer("--backend", "process", "--config", str(config), replicas=None) as lb:
        lb.wait_for(LogCode.READY)
        url = ("--url", url_of(lb))
        assert_succeeds(loadbalancer("exec", *url, "--", "sh", "-c", "echo x > uploads/a.jpg"))

        config.write_text(f"[service.store]\n{table}renamed-from = 'shop'")
        assert "a configuration without shop and store" in loadbalancer("apply", str(config), *url).stderr

        assert loadbalancer("apply", os.devnull, *url).error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert_succeeds(loadbalancer("apply", "--yes", os.devnull, *url))
        assert_succeeds(loadbalancer("apply", str(config), *url))
        assert lb.call("GET", "/uploads/a.jpg").body == b"x\n"
