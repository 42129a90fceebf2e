"""`backup` and `restore` with process replicas."""

import json
import shutil
import ssl
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.uploads import compute_blob
from loadbalancer.cli.client.admin_client import AdminClient
from tests.support.certificates import https_status
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, CommandResult, LoadBalancer, eventually, loadbalancer
from tests.support.shop_project import describe, get, run_in, write_shop

TABLE = """
[service.shop]
host = "shop.test"
folder = "."
env-file = "secrets"
build-command = "sh build.sh"
command = "sh .venv/bin/start"
static = {"/static" = "public"}
persist = ["media"]
replicas = 1
skew-window = 0
"""

BUILD = f"""
{PYTHON} -m venv --without-pip .venv
echo "exec '$PWD/.venv/bin/python' -S app.py" > .venv/bin/start
"""


def create_server(state: Path, *options: str) -> LoadBalancer:
    return LoadBalancer("--backend", "process", *options, replicas=None, env={"XDG_STATE_HOME": str(state)})


def run(lb: LoadBalancer, *arguments: str | Path) -> CommandResult:
    return loadbalancer(*map(str, arguments), "--url", url_of(lb))


def assert_serves(lb: LoadBalancer, number: int) -> None:
    assert get(lb, "/").json[:2] == [number, f"secret-{number}"]
    assert get(lb, "/static/number.txt").body == str(number).encode()


def find_folder(lb: LoadBalancer) -> Path:
    return Path(next(row["folder"] for row in describe(lb, "versions")["versions"] if row["current"]))


def test_moves_to_a_server_with_other_paths(tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    file = tmp_path / "backup.tar"
    with create_server(tmp_path / "old", "--empty") as old:
        assert run(old, "backup", file).error_code is ErrorCode.UNKNOWN_SERVICE
        for number in (1, 2):
            write_files(write_shop(shop, number), {"lb.toml": TABLE, "build.sh": BUILD, "media/logo": ""})
            assert_succeeds(run_in(shop, old, "up"))
        media = (find_folder(old) / "media").resolve()
        (media / "photo").write_text("photo")
        saved = run(old, "backup", file, "--no-data")
        assert_succeeds(saved)
        assert str(media) in saved.stderr
        assert file.stat().st_mode & 0o777 == 0o600
        assert run(old, "backup", file).returncode == 2
        assert run(old, "restore", file, "--yes").error_code is ErrorCode.SERVICE_IN_USE
    media.rename(tmp_path / "media")
    shutil.rmtree(tmp_path / "old")

    with create_server(tmp_path / "new server", "--fleet", "new", "--replicas", "0") as new:
        (tmp_path / "damaged.tar").write_bytes(file.read_bytes().replace(b"secret-1", b"secret-3"))
        assert run(new, "restore", tmp_path / "damaged.tar").error_code is ErrorCode.INVALID_BACKUP
        refused = run(new, "restore", file)
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        root = tmp_path / "new server" / "loadbalancer" / f"new.shop-127.0.0.1-{new.port}.folders"
        assert str(root / "persistent" / "media") in refused.stderr
        assert not root.exists()
        shutil.copytree(tmp_path / "media", root / "persistent" / "media")
        assert_succeeds(run(new, "restore", file))
        assert_serves(new, 2)
        assert [*root.rglob("photo")] == [root / "persistent" / "media" / "photo"]
        assert not [*root.with_name("uploads").iterdir()]
        assert_succeeds(run_in(shop, new, "up"))
        assert describe(new, "versions")["current"] == 2
        new.assert_not_logged(LogCode.PRE_DEPLOY_STARTED)

        assert new.stop() == 0
        new.start()
        assert_serves(new, 2)
        second = find_folder(new)
        assert_succeeds(run(new, "rollback", "--service", "shop"))
        assert_serves(new, 1)
        assert (find_folder(new) / "media" / "photo").read_text() == "photo"

        shutil.rmtree(second)
        complete = Path(file).read_bytes()
        assert run(new, "backup", file, "--force").error_code is ErrorCode.INCOMPLETE_BACKUP
        assert Path(file).read_bytes() == complete
        assert "secret-" not in json.dumps([*old.read_log(), *new.read_log()])


def test_route_to_absent_compose_project_is_no_failure(tmp_path: Path) -> None:
    file = tmp_path / "backup.tar"
    with (
        create_server(tmp_path / "blog", "--replicas", "1") as blog,
        create_server(tmp_path / "old", "--empty") as old,
        AdminClient(url_of(old)) as client,
    ):
        options = {"host": ["blog.test"], "upstream": url_of(blog), "start_timeout": 2}
        project = {"file": "x-loadbalancer", "services": {"blog-web": {"options": options}}}
        client.update_project("compose.blog", project, check=False)
        assert_succeeds(run(old, "backup", file))
    with create_server(tmp_path / "new", "--empty") as new:
        restored = run(new, "restore", file)
        assert_succeeds(restored)
        assert "blog-web only forwards to a Compose project" in restored.stderr


def test_keeps_certificates_and_access_controls(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1, 'allow = ["192.0.2.1"]')
    file = str(tmp_path / "backup.tar")
    socket = f"unix:{tmp_path}/s"
    options = ("--empty", "--tls-local", "--admin-listen", f"{tmp_path}/s")
    certificates = Path("loadbalancer", "certificates", "local")
    with create_server(tmp_path / "old", *options):
        assert_succeeds(loadbalancer("up", "--config", str(shop / "lb.toml"), "--url", socket))
        assert_succeeds(loadbalancer("certificates", "--retry", "--url", socket))
        assert_succeeds(loadbalancer("backup", file, "--url", socket))
    trust = ssl.create_default_context(cafile=tmp_path / "old" / certificates / "root.crt")
    with create_server(tmp_path / "new", *options) as new:
        assert_succeeds(loadbalancer("restore", file, "--url", socket))
        assert_succeeds(loadbalancer("certificates", "--retry", "--url", socket))
        assert https_status(new.port, "shop.test", trust) == 403
    before, after = (tmp_path / server / certificates / "shop.test.pem" for server in ("old", "new"))
    assert before.read_bytes() == after.read_bytes()


def test_a_failed_deployment_before_the_backup_does_not_fail_the_restore(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    with create_server(tmp_path / "old", "--empty") as old:
        assert_succeeds(run_in(shop, old, "up"))
        write_files(shop, {"app.py": "raise SystemExit(1)"})
        assert run_in(shop, old, "up").error_code is ErrorCode.DEPLOYMENT_FAILED
        assert_succeeds(run(old, "backup", tmp_path / "backup.tar"))
    with create_server(tmp_path / "new", "--empty") as new:
        assert_succeeds(run(new, "restore", tmp_path / "backup.tar"))
        assert_serves(new, 1)


def test_a_sleeping_service_is_woken_to_test_it(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    broken = tmp_path / "broken"
    app = f"import os\nassert not os.path.exists({str(broken)!r})\n{(shop / 'app.py').read_text()}"
    sleeps = "target-concurrency = 8\nmin-replicas = 0\nsleep-after = 1\nscale-window = 1\npanic-window = 1\n"
    write_files(shop, {"app.py": app, "lb.toml": TABLE + sleeps, "build.sh": BUILD})
    with create_server(tmp_path / "old", "--empty") as old:
        assert_succeeds(run_in(shop, old, "up"))
        eventually(lambda: describe(old, "scaling")["state"] == "asleep", "the service sleeps")
        assert_succeeds(run(old, "backup", tmp_path / "backup.tar"))

    broken.touch()
    with create_server(tmp_path / "new", "--empty") as new:
        restored = run(new, "restore", tmp_path / "backup.tar")
        assert restored.returncode == 1
        assert "AssertionError" in restored.stderr


def test_routes_are_guarded_like_a_deployment() -> None:
    token = {"Authorization": f"Bearer {'t' * 32}"}
    with LoadBalancer(replicas=0, env={"LB_ADMIN_TOKEN": "t" * 32}) as lb:
        for path in ("/lb/backup", "/lb/backup/data", "/lb/backup/default/persistent", "/lb/restore"):
            assert lb.call("POST", path).error_code is ErrorCode.TOKEN_REQUIRED
            cross_site = lb.call("POST", path, None, {**token, "Sec-Fetch-Site": "cross-site"})
            assert cross_site.error_code is ErrorCode.CROSS_SITE_REQUEST
        assert lb.call("GET", "/lb/backup", None, token).status == 405
        assert lb.call("POST", "/lb/backup/default/persistent", None, token).status == 409
        assert lb.call("POST", "/lb/backup", None, token).status == 200
        lb.wait_for(LogCode.CHANGE_REQUESTED, path="/lb/backup", by="token")


def test_repeated_request_of_a_restore_says_what_to_do(tmp_path: Path) -> None:
    request = {"manifest": compute_blob([b"{}"]).model_dump()}
    with create_server(tmp_path, "--empty") as lb:
        response = lb.call("POST", "/lb/restore", request)

    assert response.error_code is ErrorCode.UPLOAD_CORRUPTED
    assert "the restore was interrupted" in response.json["message"]
