"""A protected process that listens beyond loopback is not deployed without consent."""

import pytest

from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, LoadBalancer, eventually, loadbalancer

pytestmark = pytest.mark.linux("/proc")

ALL = "0.0.0.0"
ALLOW = 'allow = "192.0.2.1"\n'
ROUTE = f'[service.shop.route."/admin"]\n{ALLOW}'


@pytest.fixture
def lb():
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        yield lb


def format_command(address):
    return f"{PYTHON} -S -m http.server $PORT --bind {address}"


def run_up(lb, directory, address, keys, *options, code='folder = "."'):
    table = f"[service.shop]\n{code}\ncommand = '{format_command(address)}'\nreplicas = 1\nbake = 0\n{keys}"
    write_files(directory, {"index.html": "page", "lb.toml": table})
    return loadbalancer("up", "--config", str(directory / "lb.toml"), "--url", url_of(lb), *options)


def count_serving(lb):
    return sum(row["up"] for row in lb.call("GET", "/lb/status").json["message"]["services"])


def assert_refused(result):
    assert result.returncode == 1
    assert f"listens on {ALL}:" in result.stderr


@pytest.mark.parametrize(("keys", "code"), [(ALLOW, 'folder = "."'), (ROUTE, "")])
def test_a_first_version_needs_consent(lb, tmp_path, keys, code):
    assert_refused(run_up(lb, tmp_path, ALL, keys, code=code))
    assert_succeeds(run_up(lb, tmp_path, ALL, keys, "--yes", code=code))
    assert lb.call("GET", "/admin").status == 403

    # The consent is not stored.
    lb.stop()
    lb.start()
    eventually(lambda: count_serving(lb) == 1, "the stored version starts")


def test_a_control_alone_takes_effect_and_only_new_code_is_refused(lb, tmp_path):
    def run(*arguments):
        return loadbalancer(*arguments, "--url", url_of(lb))

    assert_succeeds(run_up(lb, tmp_path, ALL, ""))
    assert_succeeds(run_up(lb, tmp_path, ALL, ROUTE))
    assert lb.call("GET", "/admin").status == 403
    assert f"listens on {ALL}:" in run("status").stderr
    assert_succeeds(run("restart"))

    assert_succeeds(run("deploy", "--env", "A=1", "--yes"))
    assert_refused(run("deploy", "--env", "A=2"))
    assert lb.call("GET", "/").status == 200

    assert_succeeds(run_up(lb, tmp_path, "127.0.0.1", ROUTE))
    assert_succeeds(run("rollback"))


def test_a_first_start_is_refused():
    options = ("--backend", "process", "--command", format_command(ALL))
    with LoadBalancer(*options, "--allow", "127.0.0.1", replicas=1, wait_for_replicas=0) as lb:
        eventually(
            lambda: "listens on" in loadbalancer("status", "--url", url_of(lb)).stderr, "it is refused"
        )
        assert count_serving(lb) == 0
