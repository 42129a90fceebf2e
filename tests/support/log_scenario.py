"""Stored output and jobs, which the tests of each backend check with a real load balancer."""

from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually, loadbalancer

CONFIG = """
[process.worker]
command = '''sh -c '
v=$SERVER_VERSION; trap "echo bye $v; exit" TERM; echo hello $v; while :; do sleep 0.1; done' '''
health-command = "true"
health-interval = 0.2
stop-timeout = 60
update-order = "stop-first"

[cron.report]
schedule = "0 0 1 1 *"
command = "sh -c 'echo report; exit 3'"
"""

FLOOD = """
[process.worker]
command = '''sh -c 'yes "$(printf %0200d 0)" | head -n 100000; echo last words; exec sleep 600' '''
"""


def write_config(folder: Path, text: str) -> str:
    (file := folder / "lb.toml").write_text(text)
    return str(file)


def run(lb: LoadBalancer, *words: str) -> list[str]:
    """Run a command that must succeed, and return its lines."""
    done = loadbalancer(*words, env={"LB_URL": f"http://127.0.0.1:{lb.port}"})
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def check_history(lb: LoadBalancer) -> None:
    """Deploy, roll back and restart a load balancer with `CONFIG`, and find each line exactly once."""

    def read(*options: str) -> list[str]:
        return [line.removeprefix("worker-1 | ") for line in run(lb, "logs", "default.worker", *options)]

    lb.wait_for(LogCode.REPLICA_UP, replica="worker-1")
    cron = lb.call("POST", "/lb/cron/report/run").json["message"]["id"]
    private = lb.call("POST", "/lb/jobs", {"command": ["echo", "secret"]}).json["message"]["id"]
    lb.wait_for(LogCode.JOB_FINISHED, 2)
    run(lb, "deploy", "--env", "A=1", "--bake", "0")
    run(lb, "rollback")
    jobs = lb.call("GET", "/lb/jobs").json["message"]["jobs"]
    assert lb.stop() == 0
    lb.start()

    expected = ["hello 1", "bye 1", "hello 2", "bye 2", "hello 1", "bye 1", "hello 1"]
    eventually(lambda: len(read()) >= len(expected), "the new worker has written its line")
    assert read() == expected
    assert read("--version", "2") == ["hello 2", "bye 2"]
    assert read("--since", "1h", "--tail", "2") == expected[-2:]
    time, _, text = read("--timestamps")[4].partition(" ")
    assert text == "hello 1"
    assert read("--since", time) == expected[4:]

    listed = lb.call("GET", "/lb/jobs").json["message"]["jobs"]
    assert {job["id"]: job for job in listed} == {job["id"]: job for job in jobs}
    assert {job["id"]: job["exit_status"] for job in listed} == {cron: 3, private: 0}
    assert run(lb, "jobs", "logs", private) == ["secret"]
    assert lb.call("GET", f"/lb/jobs/{cron}?offset=1").json["message"]["output"] == []
    assert lb.call("DELETE", f"/lb/jobs/{cron}").json["message"]["state"] == "failed"
    assert run(lb, "logs", "default.cron") == [f"{cron} | report"]
    assert not any("secret" in line for line in run(lb, "logs"))


def check_flood(lb: LoadBalancer) -> None:
    """Read what the worker of `FLOOD` has written: 20 MB, and then one more line."""
    last = ["worker-1 | last words"]
    eventually(
        lambda: lb.call("GET", "/lb/logs?tail=1").body.decode().splitlines() == last, "the flood has ended"
    )
    lines = run(lb, "logs", "--since", "1h")
    assert len(lines) < 100_000
    assert any("lines dropped" in line for line in lines)
