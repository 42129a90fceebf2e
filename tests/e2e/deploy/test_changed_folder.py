"""Another `folder` or name in a server's configuration needs consent if the running one has written data."""

import signal
import sys

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.values.text_file import read_toml
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually, loadbalancer

SERVER = f"{sys.executable} -m http.server --bind 127.0.0.1 $PORT"


def write_config(root, folder, extra="", name="shop"):
    table = f'folder = "{root / folder}"\ncommand = "{SERVER}"\nreplicas = 1\nbake = 0\n{extra}'
    return str(write_files(root, {"lb.toml": f"[service.{name}]\n{table}"}) / "lb.toml")


def load_refused_edit(lb, way):
    if way == "SIGHUP":
        lb.process.send_signal(signal.SIGHUP)
    else:
        lb.stop()
        lb.start()
    return lb.wait_for(LogCode.CONFIG_APPLY_FAILED)["reason"]


@pytest.mark.parametrize("way", ["apply", "SIGHUP", "restart"])
def test_another_folder_does_not_leave_written_data_behind(tmp_path, way):
    write_files(tmp_path, {"old/index.html": "old", "new/index.html": "new"})
    config = write_config(tmp_path, "old")
    lb = LoadBalancer("--backend", "process", "--config", config, replicas=None)
    lb.expect_error(LogCode.CONFIG_APPLY_FAILED)

    with lb:
        lb.wait_for(LogCode.READY)
        url = ("--url", url_of(lb))
        assert_succeeds(loadbalancer("exec", *url, "--", "sh", "-c", "mkdir uploads; echo x > uploads/a.jpg"))

        write_config(tmp_path, "new")
        if way == "apply":
            assert loadbalancer("apply", config, *url).error_code is ErrorCode.CONFIRMATION_REQUIRED
        else:
            load_refused_edit(lb, way)
        eventually(lambda: lb.call("GET", "/uploads/a.jpg").body == b"x\n", "the upload is served")

        write_config(tmp_path, "new", 'disposable = ["uploads/"]')
        assert_succeeds(loadbalancer("apply", config, *url))
        assert lb.call("GET", "/").body == b"new"


@pytest.mark.parametrize("way", ["SIGHUP", "restart"])
@pytest.mark.parametrize(
    ("key", "reason"),
    [("", "stays with the service shop"), ('renamed-from = "shop"', "shop may still write")],
)
def test_another_name_does_not_leave_data_behind(tmp_path, way, key, reason):
    write_files(tmp_path, {"app/index.html": "app"})
    persist = 'persist = "uploads/"\n'
    lb = LoadBalancer(
        "--backend", "process", "--config", write_config(tmp_path, "app", persist), replicas=None
    )
    lb.expect_error(LogCode.CONFIG_APPLY_FAILED)

    with lb:
        lb.wait_for(LogCode.READY)
        assert_succeeds(loadbalancer("exec", "--url", url_of(lb), "--", "sh", "-c", "echo x > uploads/a.jpg"))

        write_config(tmp_path, "app", persist + key, name="store")
        assert reason in load_refused_edit(lb, way)
        eventually(lambda: lb.call("GET", "/uploads/a.jpg").body == b"x\n", "the upload is served")


@pytest.mark.parametrize(
    ("folder", "written", "is_retried"),
    [("new", "uploads/a.jpg", False), ("new", "a.pyc", True), ("old", "uploads/a.jpg", True)],
)
def test_a_restart_retries_a_failed_edit_unless_it_now_leaves_data_behind(
    tmp_path, folder, written, is_retried
):
    write_files(tmp_path, {"old/index.html": "old", "new/index.html": "new"})
    config = write_config(tmp_path, "old")
    lb = LoadBalancer("--backend", "process", "--config", config, replicas=None)
    lb.expect_error(LogCode.CONFIG_APPLY_FAILED)

    with lb:
        lb.wait_for(LogCode.READY)
        url = ("--url", url_of(lb))

        write_config(tmp_path, folder, f'env = ["A=1"]\nrelease-command = "test -f {tmp_path}/fixed"')
        assert loadbalancer("apply", config, *url).returncode == 1
        assert_succeeds(loadbalancer("exec", *url, "--", "sh", "-c", f"mkdir uploads; echo x > {written}"))

        write_files(tmp_path, {"fixed": ""})
        lb.stop()
        lb.start()
        eventually(lambda: lb.call("GET", "/").status == 200, "the service serves")

        result = loadbalancer("exec", "--url", url_of(lb), "--", "sh", "-c", 'test "$A" = 1')
        assert (result.returncode == 0) == is_retried
        if not is_retried:
            assert lb.call("GET", f"/{written}").body == b"x\n"
            assert "the data in uploads/" in loadbalancer("status", "--url", url_of(lb)).stderr


@pytest.mark.parametrize("has_data", [False, True])
def test_a_version_that_never_served_is_copied_again_unless_it_has_data(tmp_path, has_data):
    table = f'[service.shop]\nfolder = "{tmp_path / "app"}"\ncommand = "sleep 100"\nreplicas = 1\n'
    write_files(tmp_path, {"app/code": "old", "lb.toml": table})

    with LoadBalancer("--backend", "process", "--config", str(tmp_path / "lb.toml"), replicas=None) as lb:
        lb.wait_for(LogCode.SERVING)
        script = "mkdir uploads; echo x > uploads/a.jpg" if has_data else "true"
        assert_succeeds(loadbalancer("run", "--url", url_of(lb), "--", "sh", "-c", script))

        write_files(tmp_path, {"app/code": "new"})
        lb.stop()
        lb.start()

        script = "grep old code && test -f uploads/a.jpg" if has_data else "grep new code"
        assert_succeeds(loadbalancer("run", "--url", url_of(lb), "--", "sh", "-c", script))


def test_a_restart_resumes_an_interrupted_edit_that_had_consent(tmp_path):
    write_files(tmp_path, {"old/index.html": "old", "new/index.html": "new"})

    with LoadBalancer("--backend", "process", "--config", write_config(tmp_path, "old"), replicas=None) as lb:
        lb.wait_for(LogCode.READY)
        script = "mkdir uploads; echo x > uploads/a.jpg"
        assert_succeeds(loadbalancer("exec", "--url", url_of(lb), "--", "sh", "-c", script))

        write_files(tmp_path, {"new/release.sh": f"test -f {tmp_path}/done || exec sleep 100"})
        config = write_config(tmp_path, "new", 'release-command = "sh release.sh"')
        assert lb.call("PUT", "/lb/services?consent=data", read_toml(config)).status == 200

        write_files(tmp_path, {"done": ""})
        lb.stop()
        lb.start()
        eventually(lambda: lb.call("GET", "/").body == b"new", "the new folder is served")
