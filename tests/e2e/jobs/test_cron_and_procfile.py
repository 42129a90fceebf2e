"""A Procfile and cron jobs with real processes and the real command line."""

import sys
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, loadbalancer

PROCFILE = """# Saved on Windows.
web: cd public && "$PYTHON" -m http.server --bind 127.0.0.1 ${PORT:-1}
release: echo released > public/index.html
"""

CONFIG = """
procfile = "Procfile"
heartbeat-path = "/"
heartbeat-timeout = 20

[cron.report]
schedule = "0 0 29 2 *"
timezone = "Europe/Berlin"
command = "sh -c 'cat public/index.html; exit $STATUS'"
"""


@pytest.mark.smoke
def test_commands_run_in_the_deployed_folder(tmp_path: Path) -> None:
    (site := tmp_path / "site" / "public").mkdir(parents=True)
    (site / "other.txt").touch()
    (procfile := site.parent / "Procfile").write_text(PROCFILE, encoding="utf-8-sig", newline="\r\n")
    (config := tmp_path / "lb.toml").write_text(CONFIG)
    options = ("--folder", str(site.parent), "--env", f"PYTHON={sys.executable}", "--env", "STATUS=3")
    with LoadBalancer("--config", str(config), *options, replicas=1) as lb:
        url = f"http://127.0.0.1:{lb.port}"
        assert lb.call("GET", "/index.html").body == b"released\n"

        result = loadbalancer("cron", "run", "report", "--url", url)
        assert (result.returncode, result.stdout) == (1, "released\n")
        lb.wait_for(LogCode.CRON_FAILED, name="report", exit_status=3)
        row = loadbalancer("cron", "list", "--url", url).stdout.split("\t")
        assert (row[0], row[3], row[4][4:]) == ("report", "failed", "-02-28T23:00:00Z")
        assert "report" in loadbalancer("status", "--url", url).stderr

        procfile.write_text("web gunicorn\n")
        result = loadbalancer("deploy", "--folder", str(site.parent), "--url", url)
        assert (result.returncode, "line 1" in result.stderr) == (1, True)

        procfile.write_text(PROCFILE.replace("released", "again"))
        (secrets := tmp_path / "prod.env").write_text("STATUS=0\n")
        deploy = ("deploy", "--folder", str(site.parent), "--env-file", str(secrets), "--bake", "0")
        assert loadbalancer(*deploy, "--url", url).returncode == 0
        result = loadbalancer("cron", "run", "report", "--url", url)
        assert (result.returncode, result.stdout) == (0, "again\n")
