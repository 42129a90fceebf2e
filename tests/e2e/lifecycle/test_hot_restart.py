"""A hot restart replaces the load balancer while its clients, replicas and jobs notice nothing."""

import asyncio
import json
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from analysis.chaos.strict_load import StrictLoad
from analysis.harness.http3_client import connect_http3
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.adoption_scenario import (
    check_counter,
    describe_job,
    get_last_backup,
    is_running,
    list_ids,
    run_application,
    start_backup,
    write_config,
)
from tests.support.harness import (
    WAIT_TIMEOUT,
    LoadBalancer,
    eventually,
    free_port,
    loadbalancer,
    replica_command,
    request,
)
from tests.support.hot_restart import FAIL_AFTER_ADOPTION, hot_restart, run_command

FIRST_GOAWAY = b"\x07\x08" + b"\xff" * 7 + b"\xfc"
"""The HTTP/3 frame that announces a drain, but rejects no request."""


def is_relay(pid: int) -> bool:
    return b"relay.py" in Path(f"/proc/{pid}/cmdline").read_bytes()


def is_udp_connected(port: int) -> bool:
    """Return whether a UDP socket of the port is connected to itself, as after `UdpPort.stop_receiving`."""
    rows = [line.split() for line in Path("/proc/net/udp").read_text().splitlines()]
    return any(row[1] == row[2] == f"0100007F:{port:04X}" for row in rows)


@pytest.mark.sampled  # The test of reread options has proxy processes.
@pytest.mark.parametrize("options", [("--fresh",), ("--workers", "2"), ("--lane", "asgi")], ids=" ".join)
def test_clients_replicas_and_jobs_notice_nothing(tmp_path: Path, options: tuple[str, ...]) -> None:
    with run_application(tmp_path, *options) as lb:
        if "--workers" in options:
            lb.wait_for(LogCode.WORKERS_READY)
        ids, job = list_ids(lb), start_backup(lb)
        with StrictLoad(lb.port) as load, StrictLoad(lb.port, "/lb/resume", lb.admin_headers) as admin_load:
            second = hot_restart(lb)
            assert run_command(lb, "hot-restart").returncode == 0
            eventually(
                lambda: is_relay(lb.process.pid) and not is_running(str(second)), "the old ones are gone"
            )
        assert (*load.outcomes, *admin_load.outcomes) == ("200", "200")
        assert list_ids(lb) == ids
        check_counter(lb)
        stored = run_command(lb, "logs", "counter-1", "--tail", "1000").stdout.splitlines()
        numbers = [int(line.split()[-1]) for line in stored]
        assert numbers == [*range(numbers[0], numbers[-1] + 1)]

        (tmp_path / "go").touch()
        eventually(lambda: get_last_backup(lb)["exit_status"] == 7, "cron has the result")
        assert describe_job(lb, job)["output"] == ["begun", "ended"]
        lb.wait_for(LogCode.JOB_FINISHED)
        assert len(lb.logged(LogCode.JOB_FINISHED)) == len((tmp_path / "starts").read_text().split()) == 1
        lb.assert_not_logged(LogCode.REPLICA_REMOVED, LogCode.REPLICA_DOWN, LogCode.STOPPING)
        assert lb.stop() == 0
        assert not any(map(is_running, ids.values()))


def test_broken_installation_leaves_the_old_program_serving(tmp_path: Path) -> None:
    (modules := tmp_path / "modules").mkdir()
    with run_application(tmp_path, PYTHONPATH=str(modules), PYTHONDONTWRITEBYTECODE="1") as lb:
        ids = list_ids(lb)
        start_backup(lb)

        def check_failure(reason: str) -> None:
            result = run_command(lb, "hot-restart")
            assert (result.returncode, reason in result.stderr) == (1, True), result.stderr

        with StrictLoad(lb.port) as load:
            (modules / "uvloop.py").write_text("raise ImportError('half installed')")
            check_failure("half installed")
            (modules / "uvloop.py").unlink()
            write_config(tmp_path, "no-such-option = 1")
            check_failure("no-such-option")
            write_config(tmp_path, "fleet = 'other'")
            check_failure("fleet")
            write_config(tmp_path)
            (modules / "sitecustomize.py").write_text(FAIL_AFTER_ADOPTION)
            check_failure("out of luck")
            (modules / "sitecustomize.py").unlink()
        assert [*load.outcomes] == ["200"]
        assert list_ids(lb) == ids
        check_counter(lb)

        (tmp_path / "go").touch()
        eventually(lambda: get_last_backup(lb)["exit_status"] == 7, "cron has the result")
        assert lb.call("POST", "/add", {"n": 1}).status == 200
        lb.kill()
        eventually(lambda: not any(map(is_running, ids.values())), "the replicas are no longer kept")


def test_waits_for_a_deployment_and_refuses_a_second_restart(tmp_path: Path) -> None:
    release = f"sh -c 'for _ in $(seq 6000); do test -e {tmp_path}/go && break; sleep 0.05; done'"
    with LoadBalancer(replicas=1) as lb, ThreadPoolExecutor() as pool:
        assert lb.call("POST", "/lb/deploy", {"before": release, "bake": 0}).status == 202
        impatient = run_command(lb, "hot-restart", "--wait", "0")
        assert (impatient.returncode, "version 2" in impatient.stderr) == (1, True)

        with StrictLoad(lb.port) as load:
            first = pool.submit(lb.call, "POST", "/lb/hot-restart")
            lb.wait_for(LogCode.HOT_RESTART_WAITING)
            assert lb.call("POST", "/lb/hot-restart").error_code is ErrorCode.HOT_RESTART_IN_PROGRESS
            (tmp_path / "go").touch()
            assert first.result().status == 200
        assert [*load.outcomes] == ["200"]
        assert lb.call("GET", "/lb/deploy").json["message"]["state"] == "done"
        assert lb.state()["Server-1"]["version"] == 2


@pytest.mark.long  # `tests/docker/test_server_setup.py` also changes an option by a hot restart.
def test_rereads_options_that_need_a_restart(tmp_path: Path) -> None:
    file, admin_socket = tmp_path / "lb.toml", tmp_path / "admin"
    file.write_text("")
    with LoadBalancer(replicas=1, env={"LB_CONFIG": str(file)}) as lb:
        ids = list_ids(lb)
        with StrictLoad(lb.port) as load:
            for options in ("workers = 3", "workers = 2", f"admin-listen = 'unix:{admin_socket}'", None):
                if options is not None:
                    file.write_text(options)
                hot_restart(lb)
            eventually(lambda: is_relay(lb.process.pid), "the first process has drained")
        assert [*load.outcomes] == ["200"]
        assert [record["workers"] for record in lb.logged(LogCode.WORKERS_READY)] == [3, 2]
        assert all(lb.call("GET", "/home").status == 200 for _ in range(30)), "every socket is attended"
        replicas = loadbalancer("get", "/lb/replicas", "--url", f"unix:{admin_socket}").stdout
        assert json.dumps(ids["Server-1"]) in replicas
    assert not admin_socket.exists()


def test_replica_outlives_the_requests_of_the_old_process() -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "60")  # Longer than the request.
    with LoadBalancer(*options, replicas=1) as lb, ThreadPoolExecutor() as pool:
        slow = pool.submit(lb.call, "GET", "/slow?seconds=15")
        eventually(lambda: lb.state()["Server-1"]["in_flight"] == 1, "the request is in flight")
        hot_restart(lb)
        assert lb.stop() == 0
        assert slow.result().status == 200


@pytest.mark.smoke
@pytest.mark.linux("hot restarts")
def test_request_at_the_old_process_wakes_a_sleeping_service() -> None:
    scaling = ("--target-concurrency", "5", "--min-replicas", "0", "--sleep-after", "0.2")
    windows = ("--scale-window", "0.2", "--panic-window", "0.1", "--queue-timeout", "60")
    with LoadBalancer(*scaling, *windows, "--head-timeout", "60", replicas=1) as lb:
        lb.wait_for(LogCode.REPLICA_REMOVED)
        with socket.create_connection(("127.0.0.1", lb.port), WAIT_TIMEOUT) as client:
            client.sendall(b"GET /home HTTP/1.1\r\n")
            hot_restart(lb)
            client.sendall(b"Host: localhost\r\n\r\n")
            assert client.recv(12) == b"HTTP/1.1 200"


def test_signals_reach_the_new_process_and_a_kill_leaves_nothing() -> None:
    with LoadBalancer(replicas=1) as lb:
        pids = [str(lb.pid("Server-1")), str(hot_restart(lb))]
        eventually(lambda: is_relay(lb.process.pid), "the first process has drained")
        lb.process.send_signal(signal.SIGUSR1)
        lb.wait_for(LogCode.SIGUSR1_IGNORED)
        lb.kill()
        eventually(lambda: not any(map(is_running, pids)), "nothing is left")


def test_first_process_fails_when_the_new_one_is_killed() -> None:
    with LoadBalancer(replicas=1) as lb:
        os.kill(hot_restart(lb), signal.SIGKILL)
        assert lb.process.wait(WAIT_TIMEOUT) == 1


def test_sigterm_during_a_hot_restart_stops_everything() -> None:
    with LoadBalancer(replicas=1) as lb:
        replica = str(lb.pid("Server-1"))
        mark = lb.mark()
        lb.process.send_signal(signal.SIGUSR2)
        lb.wait_for(LogCode.REPLICA_ADOPTED, after=mark)
        assert lb.stop() == 0
        assert not is_running(replica)
        assert not lb.is_accepting()


def test_needs_the_admin_token() -> None:
    with LoadBalancer(replicas=0, env={"LB_ADMIN_TOKEN": "0123456789abcdef"}) as lb:
        assert lb.call("POST", "/lb/hot-restart").status == 401
        headers = {"Authorization": "Bearer 0123456789abcdef"}
        assert lb.call("POST", "/lb/hot-restart", {"wait": -1}, headers).status == 400
        lb.assert_not_logged(LogCode.HOT_RESTART_STARTED)


async def test_websocket_gets_the_drain_timeout() -> None:
    with LoadBalancer(
        "--command", replica_command("websockets_echo"), "--drain-timeout", "15", replicas=1
    ) as lb:
        async with connect(f"ws://127.0.0.1:{lb.port}/") as websocket:
            await asyncio.to_thread(hot_restart, lb)
            await websocket.send("who are you")
            assert await websocket.recv() == "Server-1"
            with pytest.raises(ConnectionClosed):
                await websocket.recv()
            assert websocket.close_code == 1001


@pytest.mark.sampled
@pytest.mark.parametrize("workers", ["1", "2"])
async def test_connection_gets_the_longer_drain_timeout_of_its_service(tmp_path: Path, workers: str) -> None:
    file, command = tmp_path / "lb.toml", json.dumps(replica_command("websockets_echo"))
    options = f"replicas = 1\nheartbeat-timeout = {WAIT_TIMEOUT}\ndrain-timeout = 600"
    file.write_text(f"[service.chat]\ncommand = {command}\n{options}")

    with LoadBalancer("--config", str(file), "--workers", workers, replicas=None) as lb:
        lb.wait_for(LogCode.READY)
        async with connect(f"ws://127.0.0.1:{lb.port}/", open_timeout=WAIT_TIMEOUT) as websocket:
            await asyncio.to_thread(hot_restart, lb)

            # The load balancer's own timeout would close the connection after 10 s.
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(websocket.recv(), 12)

            await websocket.send("who are you")
            assert await websocket.recv() == "chat-1"

        await asyncio.to_thread(lb.wait_for, LogCode.STANDBY_DISCONNECTED)


@contextmanager
def request_hanging_at_old_process(lb):
    lb.wait_for(LogCode.READY)
    (hostname,) = lb.state()

    with socket.create_connection(("127.0.0.1", lb.port), WAIT_TIMEOUT) as client:
        client.sendall(b"GET /hang HTTP/1.1\r\nHost: localhost\r\n\r\n")
        eventually(lambda: lb.state()[hostname]["in_flight"] == 1, "the request is in flight")
        hot_restart(lb)
        lb.wait_for(LogCode.STANDBY_CONNECTED)
        yield


def test_shutdown_does_not_wait_for_the_longer_drain_of_the_old_process(tmp_path):
    file, command = tmp_path / "lb.toml", json.dumps(replica_command("odd"))
    timeouts = f"heartbeat-timeout = {WAIT_TIMEOUT}\ndrain-timeout = 600\nresponse-timeout = 600"
    file.write_text(f"[service.chat]\ncommand = {command}\nreplicas = 1\n{timeouts}")

    with LoadBalancer("--config", str(file), replicas=None) as lb, request_hanging_at_old_process(lb):
        replica = str(lb.pid("chat-1"))
        assert lb.stop() == 0
        assert not is_running(replica)


@pytest.mark.sampled
@pytest.mark.parametrize("workers", ["1", "2"])
def test_second_signal_ends_the_drain_of_the_old_process(workers):
    timeouts = ("--drain-timeout", "600", "--response-timeout", "600")
    options = ("--command", replica_command("odd"), "--workers", workers, *timeouts)

    with LoadBalancer(*options, replicas=1) as lb, request_hanging_at_old_process(lb):
        lb.process.terminate()
        lb.wait_for(LogCode.STOPPING)
        assert lb.stop() == 0


@pytest.mark.long  # The next test has HTTP/3, and `test_reload_during_hot_restart.py` has HTTPS.
@pytest.mark.parametrize("workers", ["1", "2"])
async def test_https_and_http3(workers: str) -> None:
    plain_port = free_port()
    https = ("--tls-local", "--http3", "--http-port", str(plain_port), "--workers", workers)
    options = ("--command", replica_command("odd"), "--drain-timeout", "60")
    with LoadBalancer(*options, *https, replicas=1) as lb:
        if workers != "1":
            lb.wait_for(LogCode.WORKERS_READY)
        with StrictLoad(lb.port, uses_tls=True) as load:
            async with connect_http3(lb.port) as client:
                assert (await client.request("/home")).status == 200
                slow = asyncio.create_task(client.request("/slow?seconds=15"))
                await asyncio.to_thread(hot_restart, lb)
                for _ in range(8):  # The old process still has its socket, but takes no new connection.
                    async with connect_http3(lb.port) as other:
                        assert (await other.request("/home")).status == 200
                assert (await slow).status == 200
        assert [*load.outcomes] == ["200"]
        assert request(plain_port, "GET", "/").status == 308


@pytest.mark.parametrize("stage", ["connected", "in the handshake"])
async def test_old_process_serves_the_first_request_of_an_http3_connection(stage: str) -> None:
    timeouts = ("--drain-timeout", "600", "--head-timeout", "600", "--idle-timeout", "600")
    lb = LoadBalancer("--tls-local", "--http3", *timeouts, replicas=1)
    for module in ("loadbalancer.proxy.server", "loadbalancer.proxy.downstream.http3"):
        lb.change(module, LINGER_SECONDS=600)
    with lb:
        async with connect_http3(lb.port, waits=stage == "connected") as client:
            client.transmit()
            client.quic.should_drop = lambda: stage == "in the handshake"
            await asyncio.to_thread(eventually, lambda: bool(client.received_datagrams), "it has replied")
            await asyncio.to_thread(hot_restart, lb)
            await asyncio.to_thread(eventually, lambda: is_udp_connected(lb.port), "the old process drains")

            client.quic.should_drop = lambda: False
            for data in [*client.received_datagrams]:
                client.datagram_received(data, client.server)
            assert (await client.request("/home")).status == 200
            await asyncio.to_thread(eventually, lambda: FIRST_GOAWAY in client.control, "GOAWAY arrives")
        lb.kill()  # A shutdown would wait for the old process.
