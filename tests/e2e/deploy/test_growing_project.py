"""A running project keeps serving while it grows, with process replicas."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.growing_project import PROGRAM, check_growing_project
from tests.support.harness import PYTHON, LoadBalancer, loadbalancer
from tests.support.sites import ProjectSite


def test_a_folder_with_a_procfile_grows(tmp_path: Path) -> None:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        check_growing_project(ProjectSite(lb, tmp_path, PYTHON), tmp_path, PYTHON)


@pytest.mark.parametrize("how", ["apply", "restart"])
def test_top_level_keys_that_move_into_a_table_can_take_their_data(tmp_path: Path, how: str) -> None:
    site = write_files(tmp_path / "site", {"app.py": PROGRAM})
    keys = {"folder": str(site), "command": f"{PYTHON} app.py", "persist": ["media/"], "replicas": 1}
    keys |= {"env": ["NAME=shop", "ADDRESS=127.0.0.1"], "update-order": "stop-first"}
    text = "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())

    file = tmp_path / "server.toml"
    file.write_text(text)
    options = ("--backend", "process", "--fleet", "shop", "--config", str(file))
    state = {"XDG_STATE_HOME": str(tmp_path / "state")}

    with ExitStack() as stack:
        lb = stack.enter_context(LoadBalancer(*options, replicas=None, env=state))
        assert_succeeds(loadbalancer("run", "--url", url_of(lb), "--", "touch", "media/photo"))

        file.write_text(f"[service.shop]\n{text}")
        if how == "apply":
            output = loadbalancer("apply", str(file), "--url", url_of(lb)).stderr
        else:
            stack.close()
            lb = stack.enter_context(LoadBalancer(*options, replicas=None, env=state))
            output = "".join(record["reason"] for record in lb.logged(LogCode.CONFIG_APPLY_FAILED))
        assert_mentions(output, "media/", 'renamed-from = "default"')
        assert_succeeds(loadbalancer("apply", "--yes", str(file), "--url", url_of(lb)))

        file.write_text(f'[service.shop]\n{text}renamed-from = "default"\n')
        assert_succeeds(loadbalancer("apply", str(file), "--url", url_of(lb)))
        assert_succeeds(loadbalancer("run", "--url", url_of(lb), "--", "test", "-f", "media/photo"))
