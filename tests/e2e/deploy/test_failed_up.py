"""What a failed `up` says about the state in which it leaves a service."""

import re
from pathlib import Path

import pytest

from tests.support.deployments import assert_succeeds, url_of
from tests.support.harness import LoadBalancer, loadbalancer
from tests.support.shop_project import get, run_in, write_shop

pytestmark = pytest.mark.wording

BROKEN = 'release-command = "false"\n'
OTHER_EDITS = 'persist = ["media/"]\nprivate = ["/admin"]\nstart-timeout = 99'


def test_no_edit_stays_in_effect(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(write_shop(tmp_path, 1), lb, "up"))
        output = run_in(write_shop(tmp_path, 2, BROKEN + OTHER_EDITS), lb, "up").stderr
        assert "Version 1 is still serving" in output
        assert re.search("private.* not in effect", output)
        assert get(lb, "/admin").status == 200

        # The failed release command would fail this deployment too.
        deploy = ("deploy", "--service", "shop", "--bake", "0", "--url", url_of(lb))
        refused = loadbalancer(*deploy)
        assert refused.returncode == 1
        assert "would serve without private" in refused.stderr

        result = loadbalancer(*deploy, "--yes")
        assert_succeeds(result)
        assert re.search("private.* not in effect", result.stderr)


SLOW_START = """
import os, pathlib, time
pathlib.Path({pid_file!r}).write_text(str(os.getpid()))
time.sleep(2)
"""

CRASHES_BOTH = """
import os, pathlib, time
os.kill(int(pathlib.Path({pid_file!r}).read_text()), 9)
time.sleep(1)
raise SystemExit(1)
"""


def test_old_version_that_has_waited_for_its_successor_is_not_given_up(tmp_path: Path) -> None:
    def write(number: int, prelude: str) -> Path:
        app = write_shop(tmp_path / "shop", number) / "app.py"
        app.write_text(prelude.format(pid_file=str(tmp_path / "pid")) + app.read_text())
        return app.parent

    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(write(1, SLOW_START), lb, "up"))
        assert "Version 1 is still serving" in run_in(write(2, CRASHES_BOTH), lb, "up").stderr
        assert get(lb, "/").json[0] == 1


def test_no_version_is_said_to_serve_after_down(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(write_shop(tmp_path, 1), lb, "up"))
        assert_succeeds(run_in(tmp_path, lb, "down"))
        output = run_in(write_shop(tmp_path, 2, BROKEN), lb, "up").stderr
        assert get(lb, "/static/number.txt").body != b"1"
        assert "No version is serving" in output
        assert "still serving" not in output


@pytest.mark.parametrize("before", ["", 'persist = "data/"\n'], ids=["new data", "same data"])
def test_broken_page_is_rolled_back_although_the_old_version_stops_first(tmp_path: Path, before: str) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(write_shop(tmp_path, 1, before), lb, "up"))

        app = write_shop(tmp_path, 2, 'persist = "data/"\n') / "app.py"
        app.write_text(app.read_text().replace("(200)", '(500 if self.path == "/" else 200)'))
        assert run_in(tmp_path, lb, "up").returncode == 1
        assert get(lb, "/").json[0] == 1
