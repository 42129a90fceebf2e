"""`apply` uploads nothing, so it must not pass off the server's files, or an old copy, as the client's."""

import json
from pathlib import Path

import pytest

from loadbalancer.api.advice import EDITED_FOLDER
from loadbalancer.api.error_codes import ErrorCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import CommandResult, LoadBalancer, loadbalancer
from tests.support.shop_project import describe


def create_server(directory: Path) -> LoadBalancer:
    lb = LoadBalancer("--backend", "process", "--empty", replicas=None)
    lb.wrap("env", "--chdir", str(directory))
    return lb


def apply(lb: LoadBalancer, directory: Path, options: str, *flags: str) -> CommandResult:
    file = write_files(directory, {"lb.toml": f"[service.shop]\n{options}"}) / "lb.toml"
    return loadbalancer("apply", str(file), *flags, "--url", url_of(lb))


def test_only_a_client_in_the_servers_directory_may_publish_it(tmp_path: Path) -> None:
    server = write_files(tmp_path / "server", {"notes.txt": "private", "public/notes.txt": "public"})
    laptop = tmp_path / "laptop"
    with create_server(server) as lb:
        for options in ('static = "."', 'folder = "."\nstatic = "."', 'folder = "public"\ncommand = "true"'):
            for flags in ((), ("--check",)):
                assert apply(lb, laptop, options, *flags).error_code is ErrorCode.INVALID_OPTION
        assert lb.call("GET", "/notes.txt").status == 404

        assert_succeeds(apply(lb, server, 'static = "public"'))
        assert_succeeds(apply(lb, laptop, 'static = "public"\ncompress = true'))
        assert apply(lb, laptop, 'static = "."').error_code is ErrorCode.INVALID_OPTION
        assert_succeeds(apply(lb, laptop, f'folder = {json.dumps(str(server / "public"))}\nstatic = "."'))
        assert lb.call("GET", "/notes.txt").body == b"public"


@pytest.mark.wording
def test_an_edited_folder_is_drift_until_it_is_uploaded(tmp_path: Path) -> None:
    site = write_files(tmp_path / "site", {"index.html": "old"})
    options = 'folder = "site"\nstatic = "."\n'
    with create_server(tmp_path) as lb:
        assert "deploy --folder" not in assert_succeeds(apply(lb, tmp_path, options))
        write_files(site, {"index.html": "new"})
        for edit in ("", "spa = true"):
            assert "deploy --folder" in assert_succeeds(apply(lb, tmp_path, options + edit))
        (row,) = describe(lb, "status")["services"]
        assert (row["drift"], "deploy --folder" in row["drift_advice"][0]) == ([EDITED_FOLDER], True)

        assert_succeeds(
            loadbalancer("deploy", "--folder", str(site), "--service", "shop", "--url", url_of(lb))
        )
        assert lb.call("GET", "/").body == b"new"
        assert describe(lb, "status")["services"][0]["drift"] == []


@pytest.mark.wording
def test_status_gives_the_latest_reason_for_which_a_service_has_no_version(tmp_path: Path) -> None:
    app = write_files(tmp_path / "app", {"Procfile": "web: echo MISSING_SECRET; exit 3"})
    with create_server(tmp_path) as lb:
        waiting = apply(lb, tmp_path, 'procfile = "Procfile"\nreplicas = 1')
        assert (waiting.returncode, "`up`" in waiting.stderr) == (1, True)
        assert loadbalancer("deploy", "--folder", str(app), "--url", url_of(lb)).returncode == 1
        problem = describe(lb, "status")["problems"][0]
        assert ("code 3" in problem["trouble"], problem["output"]) == (True, "MISSING_SECRET")
        assert b"MISSING_SECRET" not in lb.call("GET", "/lb/health").body

        assert apply(lb, tmp_path, 'procfile = "Otherfile"\nreplicas = 1').returncode == 1
        assert "Otherfile" in describe(lb, "status")["problems"][0]["trouble"]


def test_force_and_up_replace_an_uploaded_folder(tmp_path: Path) -> None:
    write_files(tmp_path, {"site/index.html": "configured", "other/index.html": "uploaded"})
    options = 'folder = "site"\nstatic = "."\n'
    file = str(tmp_path / "lb.toml")
    with create_server(tmp_path) as lb:
        assert_succeeds(apply(lb, tmp_path, options))
        for command in (("apply", "--force", file), ("up", "--config", file)):
            assert_succeeds(loadbalancer("deploy", "--folder", str(tmp_path / "other"), "--url", url_of(lb)))
            assert lb.call("GET", "/").body == b"uploaded"
            assert_succeeds(loadbalancer(*command, "--url", url_of(lb)))
            assert lb.call("GET", "/").body == b"configured"


@pytest.mark.parametrize("folder", ["", 'folder = "."'])
def test_serve_publishes_neither_its_configuration_nor_its_secrets(tmp_path: Path, folder: str) -> None:
    files = {"index.html": "public", "server.conf": f'static = "."\n{folder}', "production.env": "KEY=1"}
    write_files(tmp_path, files)
    lb = LoadBalancer("--config", "server.conf", "--env-file", "production.env", replicas=None)
    lb.wrap("env", "--chdir", str(tmp_path))
    with lb:
        assert [lb.call("GET", f"/{name}").status for name in files] == [200, 404, 404]
