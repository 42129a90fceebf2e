"""`setup` on a server with a real earlier release: its upgrade, a failure of it, and the manual's return."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from loadbalancer.cli.server.plan import CONFIG_FILE
from tests.support.docker.systemd_server import (
    ACME_OPTIONS,
    LOGIN,
    SITE,
    SystemdServer,
    make_release,
    run_server,
)
from tests.support.harness import eventually
from tests.support.load import background_load
from tests.support.releases import BEFORE_2_0, WITH_ROUTE_TABLES, extract_release
from tests.support.upgrades import FAIL_BEFORE_SERVING

URL = ("--url", f"ssh://{LOGIN}")

FAILS_TO_START = f"import sys\nif 'serve' in sys.argv: exec({FAIL_BEFORE_SERVING!r}, {{}})"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[SystemdServer]:
    with run_server(tmp_path) as server:
        yield server


def set_up_with(server: SystemdServer, commit: str) -> Path:
    """Set the server up with an earlier release, deploy a site, and return that release's sources."""
    sources = extract_release(commit, server.folder / "earlier", (".",))
    server.client("setup", LOGIN, "--backend", "process", *ACME_OPTIONS, "--yes", sources=sources)

    (server.project / "index.html").write_text("shop")
    (server.project / "Procfile").write_text("web: python3 -m http.server --bind 127.0.0.1 $PORT\n")
    server.client("init", "--server", LOGIN, "--host", SITE, sources=sources)
    server.client("up", sources=sources)
    wait_until_serving(server)
    return sources


def wait_until_serving(server: SystemdServer) -> None:
    eventually(lambda: server.get() == (200, "shop"), "the site serves", 120)


def is_upgraded(server: SystemdServer) -> bool:
    return "RELEASE 2.0" in server.shell("cat $(find /var/lib/loadbalancer -name '*._plan-*.json')")


def test_setup_upgrades_and_returns_without_a_failed_request(server: SystemdServer, tmp_path: Path) -> None:
    earlier = set_up_with(server, BEFORE_2_0)
    broken = make_release(tmp_path / "broken", FAILS_TO_START)

    def check_site() -> int:
        status, body = server.get()
        if status != 200:
            print(datetime.now(UTC), status, body)  # The journal that follows shows the step.
        return status

    with background_load(check_site, clients=1) as statuses:
        assert "out of luck" in server.client("setup", LOGIN, "--yes", sources=broken, status=1)
        assert not is_upgraded(server)

        assert "hot restart" in server.client("setup", LOGIN, "--yes")
        eventually(lambda: is_upgraded(server), "the upgrade is committed")

        assert "RELEASE 2.0" in server.client("setup", LOGIN, "--yes", sources=earlier, status=1)
        server.client("revert-upgrade", "--yes", *URL)
        server.client("setup", LOGIN, "--yes", sources=earlier)

    assert {*statuses} == {200}
    server.shell("systemctl restart loadbalancer")
    wait_until_serving(server)
    assert "1.14.0" in server.client("status", "--json", *URL, sources=earlier)


def test_setup_ends_with_what_the_next_change_must_fix(server: SystemdServer) -> None:
    earlier = set_up_with(server, BEFORE_2_0)
    file = server.project / "lb.toml"
    original = file.read_text()
    file.write_text(f'{original}\n[service.shop.env]\npersist = "uploads/"\n')
    server.client("up", sources=earlier)

    upgrade, repeated = server.client("setup", LOGIN, "--yes"), server.client("setup", LOGIN)
    assert all("persist has no effect" in output for output in (upgrade, repeated))
    assert "earlier release's format" not in upgrade

    file.write_text(original)
    server.client("up")
    assert len(server.client("setup", LOGIN).splitlines()) == 1

    # Nothing tells the load balancer of these edits but `setup`.
    server.shell(f"echo 'allow = \"10.0.0.0/8\"' >> {CONFIG_FILE}")
    assert "protects no service" in server.client("setup", LOGIN, "--yes", status=1)
    assert "protects no service" in server.client("setup", LOGIN, status=1)

    server.shell(f"sed -i /^allow/d {CONFIG_FILE}")
    server.client("setup", LOGIN, "--yes")


def test_setup_restarts_a_release_that_is_too_old_for_a_hot_restart(
    server: SystemdServer, tmp_path: Path
) -> None:
    earlier = set_up_with(server, WITH_ROUTE_TABLES)
    assert "too old for a hot restart" in server.client("setup", LOGIN, status=1)

    broken = make_release(tmp_path / "broken", FAILS_TO_START)
    assert "previous release serves again" in server.client("setup", LOGIN, "--yes", sources=broken, status=1)
    wait_until_serving(server)
    assert "1.13.0" in server.client("status", "--json", *URL, sources=earlier)

    server.client("setup", LOGIN, "--yes")
    wait_until_serving(server)
    eventually(lambda: is_upgraded(server), "the upgrade is committed")
