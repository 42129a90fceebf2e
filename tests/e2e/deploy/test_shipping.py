"""`deploy --folder` and `serve --folder`, also over an unreliable connection."""

import os
import random
import re
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any
from unittest import mock

import aiohttp
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.disk import MIN_FREE_BYTES
from loadbalancer.artifacts.uploads import compress_chunk, compute_blob
from loadbalancer.cli.client import resumable_transfer, waiting
from loadbalancer.cli.client.response import _ERRORS_BY_CODE
from loadbalancer.cli.errors import UploadRejectedError
from tests.support.deployments import (
    FILE_SERVER,
    assert_succeeds,
    deploy,
    url_of,
    versions,
    write_random_file,
)
from tests.support.faulty_proxy import FaultyProxy
from tests.support.folders import git, write_files
from tests.support.harness import PYTHON, LoadBalancer, eventually, loadbalancer

FLASK = """
import os, flask
app = flask.Flask(__name__)

@app.get("/")
def home():
    return dict(code={number}, page=flask.render_template("page"), env=os.environ["COLOUR"],
                command=os.environ["WORD"], installed=os.environ["INSTALLED"],
                files=sorted(os.listdir("parts")))
"""

MIGRATE = """
import os, sqlite3, sys
sqlite3.connect(os.environ["DATABASE"]).execute("create table t{number} (a)")
os.makedirs(".venv/bin")
with open(".venv/bin/shop", "w") as file:
    file.write(f"WORD=$1 INSTALLED={number} exec '{{sys.executable}}' -m flask run --port $PORT")
os.chmod(".venv/bin/shop", 0o755)
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    return write_files(tmp_path / "site", {"page": "1"})


def make_load_balancer(site: Path, *options: str, **env: str) -> LoadBalancer:
    return LoadBalancer("--command", FILE_SERVER, "--folder", str(site), *options, replicas=1, env=env)


def test_rolls_back_flask_project_completely(tmp_path: Path, site: Path) -> None:
    def edit(number: int) -> tuple[str, ...]:
        shutil.rmtree(site / "parts", ignore_errors=True)
        code = {"app.py": FLASK.format(number=number), "migrate.py": MIGRATE.format(number=number)}
        write_files(site, {**code, "templates/page": str(number), f"parts/{number}": "", "parts/secret": ""})
        before = f"{PYTHON} migrate.py"
        return "--command", f"shop {number}", "--env", f"COLOUR={number}", "--before", before

    def shown(number: int) -> dict[str, Any]:
        texts = dict.fromkeys(("page", "env", "command", "installed"), str(number))
        return {"code": number, "files": [str(number)], **texts}

    git(write_files(site, {".gitignore": "secret"}), "init")
    with LoadBalancer("--folder", str(site), "--env", f"DATABASE={tmp_path}/db", *edit(1), replicas=1) as lb:
        for number in range(2, 7):
            options = edit(number)
            assert lb.call("GET", "/").json == shown(number - 1)
            assert re.search(r"\b3\D+6 files", assert_succeeds(deploy(url_of(lb), site, *options)))
        assert "table t6 already exists" in deploy(url_of(lb), site, *options).stderr
        assert "--before" in deploy(url_of(lb), site).stderr
        assert lb.call("GET", "/").json == shown(6)
        shutil.rmtree(site)
        assert_succeeds(loadbalancer("rollback", "2", "--url", url_of(lb)))
        assert lb.call("GET", "/").json == shown(2)
        lb.kill()
        lb.start()
        assert lb.call("GET", "/").json == shown(2)
        assert_succeeds(loadbalancer("deploy", "-e", "COLOUR=red", "--bake", "0", "--url", url_of(lb)))
        assert lb.call("GET", "/").json == {**shown(2), "env": "red"}


def test_keeps_ten_folders_and_uploads_only_changes(site: Path) -> None:
    write_random_file(site, 1_000_000)
    with make_load_balancer(site) as lb, FaultyProxy(lb.port).running() as line:
        for number in range(2, 13):
            assert_succeeds(
                deploy(line.url, write_files(site, {"page": str(number)}), "--token", lb.admin_token)
            )
        assert line.sent < 200_000
        folders = [Path(one["folder"]) for one in versions(lb)]
        assert [int((one / "page").read_text()) for one in folders] == [*range(12, 2, -1)]
        (change,) = versions(lb)[0]["changes"]
        assert change == "new code"
        eventually(lambda: len([*folders[0].parent.glob("*/page")]) == 10, "the others are removed")
        assert folders[-1].joinpath("noise").samefile(folders[-2] / "noise")


def test_upload_survives_unreliable_connection(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "MAX_BACKOFF_SECONDS", 0.05)
    corruption = mock.Mock(wraps=UploadRejectedError)
    monkeypatch.setitem(_ERRORS_BY_CODE, ErrorCode.UPLOAD_CORRUPTED, corruption)
    cuts = random.Random(1).sample(range(1000, 3_000_000), 20)
    unanswered = (b"PUT /lb/uploads", b"POST /lb/folders", b"POST /lb/deploy")
    with (
        make_load_balancer(site) as lb,
        FaultyProxy(lb.port, cuts, [3_500_000], unanswered).running() as line,
    ):
        data = write_random_file(site, 4_000_000)
        stderr = assert_succeeds(deploy(line.url, site, "--token", lb.admin_token))
        assert (line.cuts, line.flips, line.unanswered) == ([], [], [])
        assert line.url in stderr, "a broken connection is reported"
        assert corruption.called, "the corrupted data is detected"
        assert lb.call("GET", "/noise").body == data
        assert len(versions(lb)) == 2
        assert not [record for record in lb.read_log() if record.get("level") == "error"]


def test_upload_resumes_after_restart(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "RECONNECT_TIMEOUT_SECONDS", 0)
    cuts = [5_500_000, 5_500_100]  # aiohttp tries a second time by itself.
    with make_load_balancer(site) as lb, FaultyProxy(lb.port, cuts).running() as line:
        data = write_random_file(site, 6_000_000)
        broken = deploy(line.url, site, "--token", lb.admin_token)
        assert (broken.returncode, line.connections) == (1, 2), "the requests share a connection"
        assert broken.error_code is ErrorCode.ADMIN_API_UNAVAILABLE
        lb.kill()
        lb.start()
        assert lb.call("GET", "/noise").status == 404
        assert_succeeds(deploy(line.url, site, "--token", lb.admin_token))
        assert line.sent < 7_200_000
        assert lb.call("GET", "/noise").body == data


@pytest.mark.wording
def test_polls_slow_operation_without_repeating_it(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resumable_transfer, "RESEND_AFTER_SECONDS", 0.05)
    with make_load_balancer(site) as lb:
        write_files(site, {f"{number}/file": str(number) for number in range(600)})
        assert "still processing" in assert_succeeds(deploy(url_of(lb), site))
        lb.wait_for(LogCode.FOLDER_CREATED, 2)
        assert len(lb.logged(LogCode.FOLDER_CREATED)) == 2


@pytest.mark.parametrize("options", ["--lane asgi", "--workers 2", "--max-body 20000"])
def test_uploads_on_each_server_variant(site: Path, options: str) -> None:
    with make_load_balancer(site, "--admin-token", "sesame", *options.split()) as lb:
        data = write_random_file(site, 2_200_000)
        assert deploy(url_of(lb), site).error_code is ErrorCode.TOKEN_REQUIRED
        assert "warning" not in assert_succeeds(deploy(url_of(lb), site, "--token", "sesame"))
        assert lb.call("GET", "/noise").body == data


@pytest.mark.parametrize("reserve", [MIN_FREE_BYTES, -(10**9)], ids=["foreseen", "unforeseen"])
def test_a_full_disk_changes_nothing(tmp_path: Path, site: Path, reserve: int) -> None:
    def mount(options: str, room: int) -> int:
        argv = ["mount", "-t", "tmpfs", "-o", f"{options},size={max(reserve, 0) + room}", "small", disk]
        return subprocess.run(argv, capture_output=True).returncode

    os.mkdir(disk := str(tmp_path / "disk"))
    if mount("rw", 1_000_000):
        pytest.skip("only root can mount a small disk")
    lb = make_load_balancer(site, XDG_STATE_HOME=disk)
    lb.change("loadbalancer.artifacts.disk", MIN_FREE_BYTES=reserve)
    try:
        with lb:
            data = write_random_file(site, 2_000_000)
            shutil.copy(site / "noise", site / "again")
            for room in (1_000_000, 3_000_000, 5_000_000):  # none for the upload, its contents, the folder
                mount("remount", room)
                assert deploy(url_of(lb), site).error_code is ErrorCode.DISK_FULL
                assert (lb.call("GET", "/page").body, len(versions(lb))) == (b"1", 1)
                assert shutil.disk_usage(disk).free > 500_000, "the site has room again"
            mount("remount", 7_000_000)
            assert_succeeds(deploy(url_of(lb), site))
            assert lb.call("GET", "/again").body == data
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def test_keeps_folders_until_service_is_forgotten(tmp_path: Path, site: Path) -> None:
    def file(**folders: Path) -> str:
        common = f"command = '{FILE_SERVER}'\nbefore = 'cp page made'\nreplicas = 1\nstrip-path = true\n"
        tables = (f'[service.{n}]\npath = "/{n}"\nfolder = "{f}"\n{common}' for n, f in folders.items())
        return str(write_files(tmp_path, {"lb.toml": "".join(tables)}) / "lb.toml")

    lb = LoadBalancer("--config", file(a=site, b=site), replicas=None)
    lb.change("loadbalancer.platform.deploy.deployer", DEFAULT_BAKE_SECONDS=0)
    with lb:
        lb.wait_for(LogCode.REPLICA_UP, 2)
        assert_succeeds(deploy(url_of(lb), write_files(site, {"page": "2"}), "--service", "b"))
        assert [lb.call("GET", f"/{name}/page").body for name in "ab"] == [b"1", b"2"]
        unknown = deploy(url_of(lb), site, "--service", "c")
        assert (unknown.error_code, "'c'" in unknown.stderr) == (ErrorCode.UNKNOWN_SERVICE, True)
        root = Path(lb.call("GET", "/lb/services/b/folders").json["message"]["root"])
        assert_succeeds(
            loadbalancer("apply", file(a=write_files(tmp_path / "other", {"page": "3"})), "--url", url_of(lb))
        )
        assert lb.call("GET", "/a/made").body == b"3"
        assert len([*root.glob("*/page")]) == 2
        assert_succeeds(loadbalancer("forget", "b", "--url", url_of(lb)))
        assert not root.exists()


def test_same_upload_reaches_two_services(site: Path) -> None:
    write_files(site, {"lb.toml": "".join(f'[service.{n}]\nhost = "{n}"\nreplicas = 0\n' for n in "ab")})
    listing = b'{"path": "empty", "kind": "folder"}'
    blob = compute_blob([listing])
    with LoadBalancer("--config", str(site / "lb.toml"), replicas=None) as lb:
        for name, status in (("a", 200), ("b", 200), ("unknown", 404)):
            path = f"/lb/services/{name}/uploads/{blob.digest}?size={blob.size}&offset=0"
            assert lb.call("PUT", path, compress_chunk(listing)).status == status
        for name in "ab":
            assert (
                lb.call("POST", f"/lb/services/{name}/folders", {"listing": blob.model_dump()}).status == 200
            )


def test_recreates_first_folder_that_never_served(site: Path) -> None:
    write_files(site, {"run": "exit 3"}).joinpath("run").chmod(0o755)
    with LoadBalancer("--command", "./run", "--folder", str(site), replicas=None) as lb:
        lb.stop()
        write_files(site, {"run": f"exec {FILE_SERVER}"})
        lb.start()
        lb.wait_for(LogCode.REPLICA_UP)
        assert lb.call("GET", "/page").body == b"1"


def test_rejects_invalid_deploy_arguments(site: Path) -> None:
    with make_load_balancer(site) as lb:
        (site / "out").symlink_to("../elsewhere")
        for arguments, code, value in (
            (["--push"], ErrorCode.USAGE_ERROR, "--push"),
            (["shop", "--push"], ErrorCode.UNSUPPORTED_BY_BACKEND, "--folder"),
            (["--build", str(site)], ErrorCode.UNSUPPORTED_BY_BACKEND, "--folder"),
            (["shop", "--folder", str(site)], ErrorCode.USAGE_ERROR, "--folder"),
            (["--folder", f"{site}/none"], ErrorCode.USAGE_ERROR, f"{site}/none"),
            (["--folder", str(site)], ErrorCode.INVALID_MANIFEST, "../elsewhere"),
        ):
            result = loadbalancer("deploy", "--url", url_of(lb), *arguments)
            assert (result.error_code, value in result.stderr) == (code, True), arguments
        for request in ({"folder": ".."}, {"folder": "20200101-000000-00000000"}, {"image_id": "x"}):
            assert lb.call("POST", "/lb/deploy", request).status == 400
        assert lb.call("PUT", "/lb/uploads/..?size=1&offset=0", b"").status == 400
        described = lb.call("GET", "/lb/openapi.json").json["paths"]
        assert {"/lb/uploads/{digest}", "/lb/images", "/lb/folders"} < {*described}
        assert len(versions(lb)) == 1
    result = loadbalancer("serve", "--backend", "docker", "--folder", ".")
    assert (result.error_code, "--folder" in result.stderr) == (ErrorCode.UNSUPPORTED_BY_BACKEND, True)


def test_warns_about_token_over_plain_http(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    find = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **named: find("127.0.0.1", *args, **named))
    monkeypatch.setattr("aiohttp.connector.DefaultResolver", aiohttp.ThreadedResolver)
    with make_load_balancer(site) as lb:
        stderr = assert_succeeds(deploy(f"http://shop.test:{lb.port}", site, "--token", "sesame"))
        assert re.match(r"warning: .*shop\.test", stderr)
        assert stderr.count("warning") == 1


@pytest.mark.long
@pytest.mark.timeout(900)
def test_uploads_100000_files(site: Path) -> None:
    files = {f"папка{number % 300}/{number}": str(number) for number in range(100_000)}
    with make_load_balancer(site) as lb:
        print(assert_succeeds(deploy(url_of(lb), write_files(site, files))))
        folder = Path(versions(lb)[0]["folder"])
        assert all((folder / name).read_text() == text for name, text in files.items())
    shutil.rmtree(site)
