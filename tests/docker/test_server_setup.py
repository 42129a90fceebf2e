"""`setup`, `ssh://` and the systemd unit, on a server with real systemd and sshd.

The tests share one server, and each leaves it serving. `TEST_SERVER_COMPILE=1` installs the compiled build.
"""

from collections.abc import Iterator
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

HOME = "/var/lib/loadbalancer"
POSTGRES = "/usr/lib/postgresql/17/bin"
MAIN_PID = "systemctl show -p MainPID --value loadbalancer"
URL = ("--url", f"ssh://{LOGIN}")

WORKER = f"""
finish() {{
    echo signal >> {HOME}/events
    sleep "$(cat {HOME}/task-seconds)"
    psql -h 127.0.0.1 -Atc "SELECT 'finished'" postgres >> {HOME}/events
    exit
}}
trap finish TERM
while :; do sleep 1000 & wait; done
"""

BACKGROUND_SERVICES = f"""
[service.db]
bake = 0

[service.db.process.server]
command = "{POSTGRES}/postgres -D {HOME}/db -c unix_socket_directories="
health-command = "{POSTGRES}/pg_isready -h 127.0.0.1"
stop-timeout = 60

[service.tasks]
folder = "."
depends-on = ["db"]
bake = 0

[service.tasks.process.worker]
command = "sh worker.sh"
stop-timeout = 120
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdServer]:
    with run_server(tmp_path_factory.mktemp("client")) as server:
        server.client("setup", LOGIN, "--backend", "process", *ACME_OPTIONS, "--yes")
        deploy_shop(server)
        yield server


def deploy_shop(server: SystemdServer) -> None:
    (server.project / "index.html").write_text("shop")
    (server.project / "worker.sh").write_text(WORKER)
    (server.project / "Procfile").write_text("web: python3 -m http.server --bind 127.0.0.1 $PORT\n")
    server.client("init", "--server", LOGIN, "--host", SITE)
    server.client("up")
    server.client("run", "--", f"{POSTGRES}/initdb", "--no-sync", f"{HOME}/db")
    with (server.project / "lb.toml").open("a") as file:
        file.write(BACKGROUND_SERVICES)
    server.client("up")
    wait_until_serving(server)


def list_applications(server: SystemdServer) -> list[str]:
    """Return the process IDs of the database and the worker."""
    return server.shell("pgrep -u loadbalancer -f 'bin/postgres -D|worker.sh' || true").split()


def wait_until_serving(server: SystemdServer) -> None:
    eventually(lambda: server.get() == (200, "shop"), "the site serves", 120)
    eventually(lambda: len(list_applications(server)) == 2, "the database and the worker run")


def start_task(server: SystemdServer, seconds: int) -> None:
    server.shell(f"rm -f {HOME}/events; echo {seconds} > {HOME}/task-seconds")


def assert_clean_stop(server: SystemdServer) -> None:
    wait_until_serving(server)
    assert server.shell(f"cat {HOME}/events").split() == ["signal", "finished"]
    log = server.shell("journalctl -u loadbalancer -ocat")
    assert "database system was shut down" in log
    assert "automatic recovery" not in log


def test_admin_api_is_private(server: SystemdServer) -> None:
    assert [server.get(path)[0] for path in ("/", "/lb/", "/lb/status", "/rep")] == [200, 404, 404, 404]
    assert "--groups loadbalancer guest" in server.client(
        "services", "--url", "ssh://guest@server.test", status=1
    )
    assert "Host key" in server.client("services", "--url", "ssh://admin@unknown.test", status=1)


def test_both_ports_accept_ipv6(server: SystemdServer) -> None:
    listeners = server.shell("cat /proc/net/tcp6")
    assert all(f"{0:032}:{port:04X} " in listeners for port in (80, 443))


def test_applications_have_no_privileges(server: SystemdServer) -> None:
    logins = "journalctl -u ssh | grep -c Accepted"
    before = int(server.shell(logins))
    script = "id -un; env; cat /proc/self/status; sudo -n true"
    output = server.client("run", "--service", "shop", "--", "sh", "-c", script, status=1)
    capabilities = {f"Cap{kind}:\t{0:016}" for kind in ("Inh", "Prm", "Eff", "Amb")}
    assert {"loadbalancer", "NoNewPrivs:\t1", *capabilities} <= {*output.splitlines()}
    assert "NOTIFY_SOCKET" not in output
    assert int(server.shell(logins)) == before + 1


def test_setup_changes_nothing_unasked(server: SystemdServer) -> None:
    state = f"systemctl show -p MainPID loadbalancer; ls -l --full-time /opt/loadbalancer {CONFIG_FILE}"
    before = server.shell(state)
    server.client("setup", LOGIN)
    assert "--yes" in server.client("setup", LOGIN, "--acme-email", "you@example.org", status=1)
    assert "sudo" in server.client("setup", "guest@server.test", "--yes", status=1)
    assert server.shell(state) == before


def test_restart_waits_for_a_long_task(server: SystemdServer) -> None:
    # The task outlasts this timeout, so it finishes only if the load balancer extends it.
    server.shell(
        "systemctl edit --runtime --stdin loadbalancer; systemctl daemon-reload",
        "[Service]\nTimeoutStopSec=8\nKillMode=mixed\n",
    )
    start_task(server, 12)
    server.shell("systemctl restart loadbalancer")
    server.shell("rm -r /run/systemd/system/loadbalancer.service.d; systemctl daemon-reload")
    assert_clean_stop(server)


def test_applications_survive_a_crash(server: SystemdServer) -> None:
    before = list_applications(server)
    killed = server.shell(MAIN_PID)
    server.shell(f"kill -9 {killed}")
    eventually(lambda: server.shell(MAIN_PID) not in ("0", killed), "systemd restarts the load balancer")
    wait_until_serving(server)
    assert list_applications(server) == before


def test_reboot_stops_even_kept_applications_in_order(server: SystemdServer) -> None:
    server.shell(f"echo 'on-exit = \"keep\"' >> {CONFIG_FILE}; loadbalancer hot-restart")
    server.shell(f"sed -i /^on-exit/d {CONFIG_FILE}")
    start_task(server, 2)
    server.reboot()
    assert_clean_stop(server)


@pytest.mark.long
def test_token_rotation_fails_no_request(server: SystemdServer) -> None:
    original = server.shell(f"cat {CONFIG_FILE}") + "\n"
    public = original.replace('"none"', '"lb"') + "admin-public = true\n"
    with background_load(lambda: server.get()[0], clients=1) as statuses:
        for old, new in (("a" * 32, "b" * 32), ("b" * 32, "c" * 32)):
            server.shell(f"cat > {CONFIG_FILE}", f'{public}admin-token = "{new}"\n')
            server.client("hot-restart", *URL, "--token", old)
            assert [server.get("/lb/services", token)[0] for token in (old, new)] == [401, 200]
        server.shell(f"cat > {CONFIG_FILE}", original)
        server.client("hot-restart", *URL, "--token", "c" * 32)
    assert {*statuses} == {200}


def test_setup_restores_system_files_without_a_restart(server: SystemdServer) -> None:
    unit = "/etc/systemd/system/loadbalancer.service"
    state = f"{MAIN_PID}; cat {unit} {CONFIG_FILE}; systemctl is-enabled loadbalancer"
    before = server.shell(state)
    server.shell(f"systemctl disable loadbalancer; echo damaged > {unit}; systemctl daemon-reload")
    server.shell(f"rm {CONFIG_FILE} /usr/local/bin/loadbalancer")

    server.client("setup", LOGIN, "--yes")

    assert server.shell(state) == before
    assert "shop" in server.shell("loadbalancer services")
    server.client("setup", LOGIN)  # Without --yes, this succeeds only if nothing is left to do.


@pytest.mark.long
def test_setup_shows_the_journal_of_a_crash_loop(server: SystemdServer) -> None:
    # systemd calls this program active, as it does a load balancer that fails after its imports.
    server.shell(
        "systemctl edit --runtime --stdin loadbalancer; systemctl restart loadbalancer",
        "[Service]\nExecStart=\nExecStart=/bin/sh -c 'sleep 8; echo the cause of the crash; exit 1'\n",
    )
    try:
        assert "the cause of the crash" in server.client("setup", LOGIN, "--yes", status=1)
    finally:
        server.shell("rm -r /run/systemd/system/loadbalancer.service.d; systemctl daemon-reload")
    wait_until_serving(server)


@pytest.mark.long
@pytest.mark.parametrize("action", ["", "systemctl stop loadbalancer"], ids=["running", "stopped"])
def test_setup_reinstalls_a_deleted_environment(server: SystemdServer, action: str) -> None:
    applications = list_applications(server)
    server.shell(f"{action}\nrm -r /opt/loadbalancer/releases")

    server.client("setup", LOGIN, "--yes")

    wait_until_serving(server)
    assert (list_applications(server) == applications) == (not action)
    server.client("setup", LOGIN)


@pytest.mark.long
def test_library_update_fails_no_request(server: SystemdServer) -> None:
    server.apt("update")
    server.apt("install needrestart")
    server.shell("echo '$nrconf{restart} = q(a);' > /etc/needrestart/conf.d/automatic.conf")
    applications = list_applications(server)
    old = server.shell("pgrep --newest -u loadbalancer -f 'loadbalancer serve'")

    with background_load(lambda: server.get()[0], clients=1) as statuses:
        assert "restart.d/loadbalancer.service" in server.apt("install --reinstall libssl3t64")
        servers = "pgrep -u loadbalancer -f 'loadbalancer serve'"
        eventually(lambda: old not in server.shell(servers).split(), "a new process serves")
    server.apt("remove needrestart")

    print(f"{len(statuses)} requests")
    assert set(statuses) == {200}
    assert list_applications(server) == applications


@pytest.mark.long
def test_any_login_shell_works(server: SystemdServer) -> None:
    server.apt("update")
    server.apt("install tcsh")
    server.shell("printf 'echo -n Welcome' > /home/admin/.tcshrc; chsh -s /usr/bin/tcsh admin")
    try:
        assert "shop" in server.client("services", *URL)
        server.client("setup", LOGIN)
    finally:
        server.shell("chsh -s /bin/bash admin")


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_upgrades_fail_no_request(server: SystemdServer, tmp_path: Path) -> None:
    newer = make_release(tmp_path / "newer", "log.warning('running the newer release')")
    broken = make_release(tmp_path / "broken", "raise RuntimeError('this release is broken')")
    current = "readlink /opt/loadbalancer/current"
    first = server.shell(current)
    applications = list_applications(server)
    with background_load(lambda: server.get()[0], clients=1) as statuses:
        server.client("setup", LOGIN, "--yes")
        assert "this release is broken" in server.client("setup", LOGIN, "--yes", sources=broken, status=1)
        assert server.shell(current) == first

        with server.start_client("setup", LOGIN, "--yes", sources=newer) as interrupted:
            assert interrupted.stdout is not None
            assert any(line.startswith("Installing release") for line in interrupted.stdout)
            script = server.shell("pgrep --oldest -f '^sh -c #!/bin/sh'")
            server.shell(f"kill -9 -$(ps -o pgid= -p {script} | tr -d ' ')")
            interrupted.communicate()
        assert (interrupted.returncode, server.shell(current)) == (1, first)

        server.client("setup", LOGIN, "--yes", sources=newer)
        assert "running the newer release" in server.shell("journalctl -u loadbalancer -ocat")
        server.client("setup", LOGIN, "--yes")
    print(f"{len(statuses)} requests")
    assert {*statuses} == {200}
    assert (server.shell(current), list_applications(server)) == (first, applications)
    assert len(server.shell("ls /opt/loadbalancer/releases").split()) == 2
