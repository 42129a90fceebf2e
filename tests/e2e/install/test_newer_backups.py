"""Release 1.14.0 would misread the services in a backup of this release, so it must refuse one."""

import subprocess
import sys

from tests.support.deployments import assert_succeeds, run_cli, url_of
from tests.support.harness import LoadBalancer
from tests.support.releases import BEFORE_2_0, Installation


def test_an_earlier_release_neither_takes_nor_restores_a_backup(tmp_path):
    release = Installation(BEFORE_2_0, tmp_path / "release")
    backup = str(tmp_path / "backup.tar")

    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_cli(lb, "backup", backup))

        token = lb.admin_headers["Authorization"].removeprefix("Bearer ")
        for command in (("restore", backup), ("backup", str(tmp_path / "other.tar"))):
            argv = [sys.executable, "-m", "loadbalancer", *command, "--url", url_of(lb), f"--token={token}"]
            refused = subprocess.run(argv, env=release.env, capture_output=True, text=True)
            assert (refused.returncode, "the backup has format 4" in refused.stderr) == (1, True), (
                refused.stderr
            )
