"""Ctrl-C leaves an `up` running on the server, and the printed command aborts it."""

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, loadbalancer

SITE = {
    "lb.toml": """
[service.shop]
host = "shop.test"
static = "site"
release-command = "sh -c 'echo migrating; exec sleep 600'"
""",
    "site/index.html": "home",
}


def test_interrupted_first_up_says_how_to_abort(tmp_path: Path) -> None:
    file = write_files(tmp_path, SITE) / "lb.toml"
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        argv = [sys.executable, "-m", "loadbalancer", "up", "--config", str(file), "--url", url_of(lb)]
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as client:
            assert client.stderr is not None
            assert any("migrating" in line for line in client.stderr)
            client.send_signal(signal.SIGINT)
            output = client.stderr.read()
            assert client.wait(WAIT_TIMEOUT) == 1

        (abort,) = re.findall(r"loadbalancer (rollback.*)", output)
        assert_succeeds(loadbalancer(*shlex.split(abort)))

        def has_ended() -> bool:
            return bool(lb.call("GET", "/lb/services/shop/deploy").json["message"]["state"] == "rolled-back")

        eventually(has_ended, "the deployment is aborted")
        assert lb.call("GET", "/", None, {"Host": "shop.test"}).status != 200
