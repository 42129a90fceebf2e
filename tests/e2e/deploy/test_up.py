"""`up`, `down` and `env` with processes. `tests/support/control/change_machine.py` interrupts them."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import HttpResponse, LoadBalancer, eventually, loadbalancer
from tests.support.shop_project import SHOP, assert_shop_serves, describe, get, run_in, write_shop


def test_projects_share_a_server(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    table = '[service.blog]\nhost = "blog.test"\nstatic = "dist"\n'
    blog = write_files(tmp_path / "blog", {"lb.toml": table, "dist/index.html": "blog"})
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(shop, lb, "up"))
        assert_succeeds(run_in(blog, lb, "up"))
        assert run_in(write_shop(tmp_path / "copy", 2), lb, "up").returncode != 0
        assert_shop_serves(lb, 1)

        assert_succeeds(run_in(shop, lb, "down"))
        assert lb.call("GET", "/lb/services/shop/versions").status == 404
        assert get(lb, "/", "blog.test").body == b"blog"

        assert_succeeds(run_in(blog, lb, "down"))
        assert lb.call("GET", "/lb/health").status == 200
        assert_succeeds(run_in(shop, lb, "up"))
        assert_shop_serves(lb, 1)


def list_process_ids(lb: LoadBalancer, service: str) -> list[str]:
    return [replica["id"] for replica in describe(lb, "replicas", service)["replicas"]]


@contextmanager
def steady_requests(lb: LoadBalancer, host: str = "shop.test") -> Iterator[list[HttpResponse]]:
    """Send one request after the other during the `with` block, and check that all succeed."""
    responses: list[HttpResponse] = []
    stop = Event()

    def send() -> None:
        while not stop.wait(0.01):
            responses.append(get(lb, "/", host))

    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            yield responses
        finally:
            stop.set()
        sender.result()
    assert {response.status for response in responses} == {200}


@pytest.mark.smoke
def test_one_commit_is_one_version_and_a_rollback_restores_all_of_it(tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    started = tmp_path / "started"
    started.touch()
    released = tmp_path / "released"

    def commit(number: int, worker: str, private: str) -> None:
        for old in shop.glob("*.sh"):
            old.unlink()
        options = f"""
            private = "{private}"
            skew-window = 0.1
            bake = 0.1
            process.worker.command = "sh {worker}"
            process.worker.health-command = "true"  # Without it, each start of the worker takes 5 s.
            release-command = "sh -c 'echo $KEY >> {released}'"
        """
        write_shop(shop, number, options)
        (shop / worker).write_text(f"echo $0 $KEY > '{started}'; exec sleep 900")

    def assert_runs(number: int, worker: str, private: str) -> None:
        secret = f"secret-{number}"
        assert get(lb, "/").json == [number, secret, sorted(["app.py", "public", worker])]
        assert get(lb, "/static/number.txt").body == str(number).encode()
        eventually(lambda: started.read_text().split() == [worker, secret], "the worker has started")
        assert get(lb, private).status == 404

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        commit(1, "worker.sh", "/old")
        output = assert_succeeds(run_in(shop, lb, "up"))
        process_ids = list_process_ids(lb, "shop")
        assert_succeeds(run_in(shop, lb, "up"))
        commit(2, "tasks.sh", "/new")
        output += assert_succeeds(run_in(shop, lb, "up", "--dry-run"))
        assert list_process_ids(lb, "shop") == process_ids
        assert_runs(1, "worker.sh", "/old")

        with steady_requests(lb) as responses:
            output += assert_succeeds(run_in(shop, lb, "up", "--yes"))  # It opens /old.
            assert [one["version"] for one in describe(lb, "versions")["versions"]] == [2, 1]
            assert_runs(2, "tasks.sh", "/new")
            assert get(lb, "/old").status == 200
            assert_succeeds(loadbalancer("rollback", "--url", url_of(lb)))
            assert_runs(1, "worker.sh", "/old")
        # No response mixes the code of one version with the variable of the other.
        assert {tuple(response.json[:2]) for response in responses} == {(1, "secret-1"), (2, "secret-2")}
        # The configuration still has this control, and a rollback never loosens one.
        assert get(lb, "/new").status == 404
        assert released.read_text().split() == ["secret-1", "secret-2"]
        assert "secret-" not in output

        lb.kill()
        lb.start()
        assert_runs(1, "worker.sh", "/old")


def test_neither_a_project_nor_the_servers_file_disturbs_another(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    blog = write_shop(tmp_path / "blog", 1)
    (blog / "lb.toml").write_text(SHOP.replace("shop", "blog"))
    config = tmp_path / "server.toml"
    config.write_text('[service.queue.process.worker]\ncommand = "sleep 900"\n')
    with LoadBalancer("--config", str(config), replicas=None) as lb:
        command = [sys.executable, "-m", "loadbalancer", "up", "--url", url_of(lb)]
        with subprocess.Popen(command, cwd=shop) as first, subprocess.Popen(command, cwd=blog) as second:
            assert (first.wait(), second.wait()) == (0, 0)

        blog_ids = list_process_ids(lb, "blog")
        with steady_requests(lb, "blog.test"):
            assert_succeeds(run_in(write_shop(shop, 2, "skew-window = 0.1"), lb, "up"))
            shop_ids = list_process_ids(lb, "shop")
            config.write_text(config.read_text().replace("queue", "mail"))
            assert_succeeds(loadbalancer("apply", str(config), "--url", url_of(lb)))
            mark = lb.mark()
            lb.process.send_signal(signal.SIGHUP)
            lb.wait_for(LogCode.CONFIG_APPLIED, after=mark)
        assert (list_process_ids(lb, "blog"), list_process_ids(lb, "shop")) == (blog_ids, shop_ids)

        assert lb.stop() == 0
        lb.start()
        assert_shop_serves(lb, 2)
        assert get(lb, "/", "blog.test").json[0] == 1
        services = lb.call("GET", "/lb/services").json["message"]["services"]
        assert {one["service"]: one["project"] for one in services} == {
            "mail": None,
            "shop": "shop",
            "blog": "blog",
        }


@pytest.mark.wording
def test_a_mistake_names_its_key_and_machine_and_changes_nothing(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    blog = '[service.blog]\nhost = "blog.test"\nstatic = "public"\n'
    here = "this machine"
    mistakes = [
        (SHOP.replace('"secrets"', '"lost"'), "env-file", here),
        (SHOP.replace('"."', '"lost"'), "folder", here),
        (SHOP.replace('"public"', '"lost"'), "static", here),
        (SHOP + 'basic-auth-file = "lost"', "basic-auth-file", here),
        (SHOP + 'error-pages = "lost"', "error-pages", here),
        (SHOP + 'process.worker = {command = "true", env-file = "lost"}', "env-file", here),
        (SHOP + "replicaz = 2", "replicaz", "the server"),
        (SHOP + 'stop-timeout = "soon"', "stop-timeout", "the server"),
        (SHOP.replace('folder = "."', 'image = "shop:2"'), "image", "the server"),
    ]
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert_succeeds(run_in(shop, lb, "up"))

        def observe() -> object:
            return lb.call("GET", "/lb/services").json, describe(lb, "deploy"), list_process_ids(lb, "shop")

        before = observe()
        write_shop(shop, 2)
        for table, key, machine in mistakes:
            (shop / "lb.toml").write_text(blog + table)
            result = run_in(shop, lb, "up")
            assert result.returncode == 1
            assert key in result.stderr
            assert machine in result.stderr
            assert observe() == before

        (shop / "lb.toml").write_text(SHOP + 'build-command = "false"')
        result = run_in(shop, lb, "up")
        assert result.error_code is ErrorCode.DEPLOYMENT_FAILED
        assert "`build-command` on the server" in result.stderr
        assert_shop_serves(lb, 1)
        assert "`loadbalancer up`" in describe(lb, "status")["problems"][0]["remedy"]


@pytest.mark.wording
def test_status_explains_a_first_version_that_crashes(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    (shop / "app.py").write_text("print('MISSING_SECRET'); raise SystemExit(3)")
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert run_in(shop, lb, "up").returncode == 1
        (problem,) = describe(lb, "status")["problems"]
        assert ("MISSING_SECRET" in problem["output"], "code 3" in problem["trouble"]) == (True, True)
        assert problem["logs"].endswith("version=1")
        assert b"MISSING_SECRET" not in lb.call("GET", "/lb/health").body
        assert_succeeds(run_in(write_shop(shop, 2), lb, "up"))
        assert describe(lb, "status")["problems"] == []
