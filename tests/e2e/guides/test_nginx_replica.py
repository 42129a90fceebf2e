"""Deploys the guide's nginx with PHP-FPM as it is printed."""

import glob
import os
import shutil
import signal
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, run_cli
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually
from tests.support.manual import read_current_manual

HOST = {"Host": "wiki.example.com"}

INDEX = """<?php
if (str_starts_with($_SERVER["REQUEST_URI"], "/upload")) {
    file_put_contents(__DIR__ . "/../uploads/report.txt", file_get_contents("php://input"));
} elseif ($_SERVER["REQUEST_URI"] === "/download") {
    header("X-Accel-Redirect: /protected/report.txt");
} else {
    echo json_encode([
        "query" => (object) $_GET,
        "client" => $_SERVER["REMOTE_ADDR"],
        "https" => $_SERVER["HTTPS"] ?? null,
        "master" => posix_getppid(),
    ]);
}
"""


def read_example():
    """Return the guide's files by name, for the PHP and the user of this machine."""
    programs = glob.glob("/usr/sbin/php-fpm*")
    if not (programs and shutil.which("nginx", path="/usr/sbin")):
        pytest.skip("nginx or php-fpm is not installed")

    markers = {
        "lb.toml": 'start.sh"',
        "start.sh": "# start.sh",
        "nginx.conf": "# nginx.conf",
        "php-fpm.conf": "; php",
    }
    files = {}
    for name, marker in markers.items():
        (files[name],) = read_current_manual().find_blocks(marker, "from-nginx-or-caddy.md")

    # No server from `setup` runs its replicas as root, but the tests may.
    php = programs[0]
    if os.geteuid() == 0:
        php += " --allow-to-run-as-root"
        files["nginx.conf"] += "user root;\n"

    files["start.sh"] = files["start.sh"].replace("php-fpm8.2", php)
    return files


@pytest.fixture(scope="module")
def lb(tmp_path_factory):
    files = read_example() | {"public/index.php": INDEX, "public/style.css": "p {}"}
    project = write_files(tmp_path_factory.mktemp("wiki"), files)
    options = ("--backend", "process", "--empty", "--trusted-proxies", "127.0.0.1")

    with LoadBalancer(*options, replicas=None) as server, pytest.MonkeyPatch.context() as patch:
        patch.chdir(project)
        assert "warning" not in assert_succeeds(run_cli(server, "up"))
        yield server


def test_php_gets_rewritten_requests_and_nginx_serves_files(lb):
    assert lb.call("GET", "/page/7", None, HOST).json["query"] == {"page": "7"}
    assert lb.call("GET", "/any/path?a=1", None, HOST).json["query"] == {"a": "1"}
    assert lb.call("GET", "/style.css", None, HOST).headers["Content-Type"] == "text/css"
    assert lb.call("GET", "/style.css/x.php", None, HOST).status == 404


def test_php_sees_the_visitor(lb):
    visitor = {"X-Forwarded-For": "203.0.113.9", "X-Forwarded-Proto": "https"}
    seen = lb.call("GET", "/", None, HOST | visitor).json

    assert (seen["client"], seen["https"]) == ("203.0.113.9", "on")
    assert lb.call("GET", "/", None, HOST).json["https"] is None


def test_only_php_can_send_an_upload(lb):
    body = b"report" * 500_000
    assert lb.call("POST", "/upload", body, HOST).status == 200

    assert lb.call("GET", "/download", None, HOST).body == body
    assert lb.call("GET", "/protected/report.txt", None, HOST).status == 404


@pytest.mark.linux("/proc")
def test_a_replica_whose_php_has_ended_is_replaced_and_leaves_nothing_behind(lb):
    master = lb.call("GET", "/", None, HOST).json["master"]
    directory = Path(f"/proc/{master}/cwd").resolve()
    assert (directory / "php.sock").exists()

    mark = lb.mark()
    os.kill(master, signal.SIGTERM)
    eventually(lambda: lb.logged(LogCode.REPLICA_UP, after=mark), "the replica is replaced")

    assert lb.call("GET", "/", None, HOST).json["master"] != master
    assert not directory.exists()
