"""When `up` runs a project's `build-command`."""

import json
from pathlib import Path

from tests.support.deployments import FILE_SERVER, assert_succeeds
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer
from tests.support.shop_project import run_in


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


def test_only_a_changed_build_command_builds_the_same_files_again(tmp_path: Path) -> None:
    project = write_files(tmp_path / "shop", {"site/index.html": "shop"})
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        for output, version in (("debug", 1), ("debug", 1), ("minified", 2)):
            (project / "lb.toml").write_text(make_project_file(output))
            assert_succeeds(run_in(project, lb, "up"))
            assert lb.call("GET", "/built.txt").body.decode() == f"{output}\n"
            assert [replica["version"] for replica in lb.state().values()] == [version]
