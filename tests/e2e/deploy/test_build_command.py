"""When `up` runs a project's `build-command`."""

import json
import os
import signal
from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import FILE_SERVER, assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, loadbalancer
from tests.support.shop_project import describe, run_in


def make_project_file(output: str) -> str:
    # The project file is outside the deployed folder, so an edit of it changes no deployed file.
    return f"""
[service.shop]
folder = "site"
command = {json.dumps(FILE_SERVER)}
build-command = "sh -c 'echo {output} >> built.txt'"
replicas = 1
skew-window = 0
"""


def test_changed_build_command_builds_the_same_files_again(tmp_path: Path) -> None:
    project = write_files(tmp_path / "shop", {"site/index.html": "shop"})
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        for output, version in (("debug", 1), ("debug", 1), ("minified", 2)):
            (project / "lb.toml").write_text(make_project_file(output))
            assert_succeeds(run_in(project, lb, "up"))
            assert lb.call("GET", "/built.txt").body.decode() == f"{output}\n"
            assert [replica["version"] for replica in lb.state().values()] == [version]


def test_changed_variable_builds_again(tmp_path: Path) -> None:
    project = write_files(tmp_path / "shop", {"site/index.html": "shop"})
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        target = ("--service", "shop", "--url", url_of(lb))

        def deploy_variable(value: str) -> str:
            result = loadbalancer("deploy", "--env", f"API={value}", "--bake", "0", *target)
            assert_succeeds(result)
            return result.stderr

        for value, version in (("old", 1), ("new", 2), ("new", 2)):
            (project / "lb.toml").write_text(f'{make_project_file("$API")}env = "API={value}"')
            assert_succeeds(run_in(project, lb, "up"))
            assert lb.call("GET", "/built.txt").body.decode() == f"{value}\n"
            assert describe(lb, "versions")["current"] == version

        assert_succeeds(loadbalancer("rollback", *target))
        assert lb.call("GET", "/built.txt").body == b"old\n"
        deploy_variable("newer")
        assert lb.call("GET", "/built.txt").body == b"newer\n"

        # `deploy` asks nothing, so it must not leave a database behind for the sake of a build.
        write_files(Path(describe(lb, "versions")["versions"][0]["folder"]), {"orders.db": "rows"})
        assert "orders.db" in deploy_variable("newest")
        assert lb.call("GET", "/orders.db").body == b"rows"


def test_each_build_is_fresh_and_only_a_failed_one_is_printed(tmp_path: Path) -> None:
    # Release 1.4.0 gave such a command the running version's directory.
    install = "mkdir node_modules && cp TEXT node_modules"
    build = f"if [ ! -e node_modules/.reused ]; then {install}; fi && cat TEXT && grep -q good TEXT"
    table = f'folder = "."\ncommand = {json.dumps(FILE_SERVER)}\nbuild-command = "{build}"'
    files = {"lb.toml": f"[service.shop]\n{table}\nreplicas = 1\nskew-window = 0", "package.json": "{}"}
    project = write_files(tmp_path / "shop", files)

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        for text, status in (("good-start", 0), ("bad-edit", 1), ("good-edit", 0)):
            write_files(project, {"TEXT": f"{text}\n"})
            result = run_in(project, lb, "up")
            assert (result.returncode, text in result.stderr) == (status, bool(status)), result
            lb.wait_for(LogCode.REPLICA_OUTPUT, line=text)

        assert lb.call("GET", "/node_modules/TEXT").body == b"good-edit\n"


def test_up_builds_again_if_the_build_no_longer_starts(tmp_path: Path) -> None:
    command = json.dumps(f"test -e built && exec {FILE_SERVER}")
    table = f'folder = "."\ncommand = {command}\nbuild-command = "touch built"\nreplicas = 1\nbake = 0'
    project = write_files(tmp_path / "shop", {"lb.toml": f"[service.shop]\n{table}", "TEXT": "shop"})

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert_succeeds(run_in(project, lb, "up"))
        Path(describe(lb, "versions")["versions"][0]["folder"], "built").unlink()
        os.kill(int(describe(lb, "replicas")["replicas"][0]["id"]), signal.SIGKILL)
        lb.wait_for(LogCode.REPLICA_DOWN)

        assert_succeeds(run_in(project, lb, "up"))
        assert lb.call("GET", "/built").status == 200
