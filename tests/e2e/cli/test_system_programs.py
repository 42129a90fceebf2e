"""Files that the load balancer exchanges with `htpasswd` and systemd, checked with these programs."""

import shutil
import subprocess
from pathlib import Path

import pytest

from loadbalancer.config.values.htpasswd import check_htpasswd_line, verify_password
from tests.support.cli.systemd import OPTIONS
from tests.support.harness import loadbalancer


@pytest.mark.skipif(not shutil.which("htpasswd"), reason="htpasswd is not installed")
def test_accepts_htpasswd_output() -> None:
    line = subprocess.check_output(["htpasswd", "-nbB", "ann", "sesame"], text=True).strip()
    assert verify_password(b"sesame", check_htpasswd_line(line).partition(":")[2].encode())


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd is not installed")
def test_systemd_accepts_unit(tmp_path: Path) -> None:
    file = tmp_path / "loadbalancer.service"
    file.write_text(loadbalancer("unit", *OPTIONS).stdout)
    checked = subprocess.run(["systemd-analyze", "verify", str(file)], capture_output=True, text=True)
    assert checked.returncode == 0
    assert file.name not in checked.stderr
