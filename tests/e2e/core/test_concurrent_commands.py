"""A command that arrives while an `/add` is starting its replica counts that replica."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, loadbalancer, replica_command, request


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
