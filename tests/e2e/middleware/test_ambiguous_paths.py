"""No spelling of a path gets past an access control, with Python's file server as the replica."""

import subprocess
from pathlib import Path
from typing import Any

from analysis.harness.http3_client import connect_http3
from tests.support.harness import PYTHON, WAIT_TIMEOUT
from tests.support.middleware_rig import ANN_ENTRY, MultiServiceLoadBalancer
from tests.support.path_spellings import check_no_spelling_leaks, site_services, write_site


def test_no_path_spelling_bypasses_auth(tmp_path: Path, lane: str) -> None:
    command = f"{PYTHON} -m http.server $PORT --bind 127.0.0.1 --directory {write_site(tmp_path)}"
    with MultiServiceLoadBalancer(tmp_path, site_services(command), "--lane", lane) as lb:
        check_no_spelling_leaks(lb, seed=int(lane == "asgi"))

        curl = ["curl", "-so/dev/null", "-w%{http_code}", "--path-as-is", "-HHost: locked.example"]
        url, target = f"127.0.0.1:{lb.port}", "/public/../secret.txt"
        for arguments in (
            ["--http2-prior-knowledge", url + target],
            ["--http1.0", url + target],
            ["--request-target", f"http://locked.example{target}", url],
        ):
            assert subprocess.check_output([*curl, *arguments], timeout=WAIT_TIMEOUT) == b"400", arguments


async def test_http3_requests_are_checked_too(tmp_path: Path) -> None:
    services: dict[str, dict[str, Any]] = {
        "site": {"host": "localhost", "basic_auth": [ANN_ENTRY]},
        "open": {"host": "localhost", "path": "/a", "public": True},
    }
    with MultiServiceLoadBalancer(tmp_path, services, "--tls-local", "--http3") as lb:
        async with connect_http3(lb.port) as client:
            statuses = [
                (await client.request(path)).status for path in ("/a//b%2Fc", "/b", "/a/../b", "/a%2Fb")
            ]
    assert statuses == [200, 401, 400, 400]


def test_path_check_survives_apply_and_restart(tmp_path: Path) -> None:
    admin = {"host": "site.example", "path": "/admin"}
    with MultiServiceLoadBalancer(tmp_path, {"site": {}, "admin": admin}, "--workers", "2") as lb:
        assert lb.get("site", "//admin").status == 200
        lb.apply({"site": {}, "admin": {**admin, "basic_auth": [ANN_ENTRY]}})
        assert {lb.get("site", "//admin").status for _ in range(8)} == {400}
        lb.stop()
        lb.start()
        assert {lb.get("site", "//admin").status for _ in range(8)} == {400}
