"""The states that only one release could store. `tests.support.frozen.cases` says how each was made."""

from contextlib import chdir, contextmanager
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.frozen.backups import thaw_backup
from tests.support.frozen.cases import write_shop
from tests.support.frozen.documents import FROZEN, read_document
from tests.support.frozen.process import list_values, thaw_files
from tests.support.frozen.scenario import APP, Scenario
from tests.support.frozen.thawed_server import ThawedServer
from tests.support.frozen.view import call_admin, run_upstream, visit
from tests.support.harness import eventually


@contextmanager
def thaw(name, root, **values):
    """Yield a server that has not started yet."""
    lb = ThawedServer(root, "--config", "lb.toml")
    files = read_document(FROZEN / "cases" / name / "state.json", list_values(root, lb.port) | values)
    thaw_files(files, root)
    with chdir(root / "server"):
        yield lb


def wait_for_body(lb, request, body):
    eventually(lambda: visit(lb, request).get("body") == body, f"{request} gets {body}")


def list_statuses(lb, *requests):
    return [visit(lb, request)["status"] for request in requests]


def test_the_controls_of_a_failed_change_stay_until_the_next_change(tmp_path):
    with thaw("failed-change", tmp_path) as lb, lb:
        wait_for_body(lb, "shop.test/ as ann", {"code": 1})
        assert list_statuses(lb, "shop.test/", "shop.test/admin as ann") == [401, 404]

        with chdir(write_shop(tmp_path, 3, "bake = 0")):
            lb.run("up", "--yes")
        assert list_statuses(lb, "shop.test/", "shop.test/admin") == [200, 200]


def test_old_code_keeps_its_password_if_the_deployment_is_aborted(tmp_path):
    with thaw("baking-change", tmp_path) as lb, lb:
        lb.wait_for(LogCode.REPLICA_UP)
        lb.run("rollback", "--service", "shop")

        replicas = call_admin(lb, "GET", "/lb/services/shop/replicas")["replicas"]
        assert {replica["version"] for replica in replicas} == {1}
        assert visit(lb, "shop.test/")["status"] == 401
        assert visit(lb, "shop.test/ as ann")["body"] == {"code": 1}


def test_an_external_server_gets_only_its_own_key(tmp_path):
    with (
        run_upstream() as first,
        run_upstream() as second,
        thaw("upstream-headers", tmp_path, FIRST_PORT=str(first), SECOND_PORT=str(second)) as lb,
    ):
        with lb:
            wait_for_body(lb, "other.test/", {"key": "second"})
            lb.run("apply", "lb.toml")

        with lb:
            wait_for_body(lb, "other.test/", {"key": "second"})
            versions = call_admin(lb, "GET", "/lb/versions")["versions"]
            assert [entry["version"] for entry in versions] == [2, 1]

            # The release has not stored the key of the first server.
            lb.run("rollback")
            assert visit(lb, "other.test/")["body"] == {"key": None}


def test_a_move_a_removed_project_the_logs_and_a_ring_file_stay(tmp_path):
    with thaw("moved-server", tmp_path) as lb:
        # Only the release's saved copy can supply the ring.
        (tmp_path / "server/ring.py").unlink()

        with lb:
            wait_for_body(lb, "other.test/", {"code": 0})
            assert call_admin(lb, "GET", "/lb/services/default/ring")["slots"] == 37

            assert list_statuses(lb, "shop.test/") == [503]
            assert "first start" in lb.run("logs", "--service", "shop")
            lb.run("resume", "--service", "shop")
            wait_for_body(lb, "shop.test/", {"code": 1, "orders": "one teapot"})

            with chdir(Scenario("1.14.0", tmp_path, upstream_port=0).write_blog(is_broken=False)):
                Path("app.py").write_text(APP.replace("CODE", "2"))
                lb.run("up", "--yes")
            lb.run("rollback", "1", "--service", "blog")
            wait_for_body(lb, "blog.test/", {"code": 1})


@pytest.mark.parametrize("is_restored", [False, True], ids=["restart", "restore"])
def test_a_policy_file_and_weight_0_still_apply(tmp_path, is_restored):
    with thaw("policy-file", tmp_path) as lb:
        # Only the release's saved copy can supply the policy.
        (tmp_path / "server/last.py").unlink()
        if is_restored:
            lb = ThawedServer(tmp_path / "new", "--backend", "process", "--empty")

        with lb:
            if is_restored:
                values = list_values(tmp_path, lb.port)
                backup = thaw_backup(FROZEN / "cases/policy-file", tmp_path / "backup", values)
                lb.run("restore", str(backup), "--yes")
            lb.wait_for(LogCode.REPLICA_UP, 3)

            # Without the policy, the requests would be spread. Without the weight, they would reach shop-3.
            assert {visit(lb, "shop.test/")["body"]["APP_NAME"] for _ in range(20)} == {"shop-2"}
