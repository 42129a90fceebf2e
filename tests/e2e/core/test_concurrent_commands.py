"""A command that arrives while an `/add` is starting its replica counts that replica, or is withdrawn."""

import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, loadbalancer, replica_command, request
from tests.support.variants import VARIANTS


@contextmanager
def hold_addition(folder, *options):
    """Yield a load balancer whose `/add` of "new" lasts until the block ends."""
    gate = folder / "gate"
    gate.touch()
    variables = (f"--env=DATA={folder}", "--env=RELEASE=1", "--env=WAIT_FOR=gate", "--env=HOST=127.0.0.1")

    with (
        LoadBalancer("--command", replica_command("late_starter"), *variables, *options, replicas=1) as lb,
        ThreadPoolExecutor() as pool,
    ):
        gate.unlink()
        adding = pool.submit(lb.call, "POST", "/add", {"hostnames": ["new"]})
        lb.wait_for(LogCode.REPLICA_STARTING, replica="new")
        try:
            yield lb
        finally:
            gate.touch()
        assert adding.result().status == 200

        # This is a later command, so it would see the effect of any that has stayed in the queue.
        members = lb.call("POST", "/add", {"hostnames": ["last"]}).json["message"]["replicas"]
        assert members == ["Server-1", "new", "last"]


@pytest.mark.parametrize("command", [("rm", "1"), ("scale", "1"), ("add", "1", "new")], ids=" ".join)
def test_ctrl_c_withdraws_a_waiting_command(tmp_path, command):
    with hold_addition(tmp_path) as lb:
        options = ("--url", f"http://127.0.0.1:{lb.port}", "--token", lb.admin_token)
        with subprocess.Popen(
            [sys.executable, "-m", "loadbalancer", *command, *options],
            stderr=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        ) as process:
            lb.wait_for(LogCode.CHANGE_QUEUED)
            if command[0] == "rm":
                assert "removing replicas" in process.stderr.readline()

            process.send_signal(signal.SIGINT)
            assert "it is withdrawn" in process.stderr.read()
        assert process.returncode == 130
        lb.wait_for(LogCode.CHANGE_WITHDRAWN)


@pytest.mark.parametrize("variant", VARIANTS)
def test_a_disconnect_withdraws_a_waiting_request(tmp_path, variant):
    with hold_addition(tmp_path, *VARIANTS[variant]) as lb:
        for header in (b"", b"Idempotency-Key: first\r\n"):
            mark = lb.mark()
            with socket.create_connection(("127.0.0.1", lb.port)) as client:
                client.sendall(
                    b"DELETE /rm?n=1 HTTP/1.1\r\nHost: x\r\n%b\r\n" % (lb.admin_header_lines + header)
                )
                lb.wait_for(LogCode.CHANGE_QUEUED, after=mark)
            lb.wait_for(LogCode.CHANGE_WITHDRAWN, after=mark)


@pytest.mark.parametrize("command", [("rm", "1"), ("scale", "1")], ids=" ".join)
def test_command_waits_for_an_earlier_addition(tmp_path, command):
    gate = tmp_path / "gate"
    gate.touch()
    variables = (f"--env=DATA={tmp_path}", "--env=RELEASE=1", "--env=WAIT_FOR=gate", "--env=HOST=127.0.0.1")

    with (
        LoadBalancer("--command", replica_command("late_starter"), *variables, replicas=1) as lb,
        ThreadPoolExecutor() as pool,
    ):
        gate.unlink()
        adding = pool.submit(lb.call, "POST", "/add", {"hostnames": ["new"]})
        lb.wait_for(LogCode.REPLICA_STARTING, replica="new")
        later = pool.submit(loadbalancer, *command, "--url", f"http://127.0.0.1:{lb.port}")
        lb.wait_for(LogCode.CHANGE_QUEUED)

        assert lb.members() == ["Server-1"]
        assert request(lb.port, "GET", "/").status == 200

        gate.touch()
        assert adding.result().json["message"]["replicas"] == ["Server-1", "new"]
        assert later.result().returncode == 0
        assert lb.members() == ["Server-1"]
