"""The README's examples with process replicas. The tests in `tests/docker` run those that need Compose."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import tutorial
from tests.support.harness import WAIT_TIMEOUT, eventually, free_port, request
from tests.support.readme import (
    NO_INSTALLATION,
    ROOT,
    check_benchmark,
    find_benchmark_options,
    find_commands,
    find_examples,
    make_environment,
    run_console_examples,
    run_in_shell,
    run_make_load,
    split_steps,
)

GETTING_STARTED_PAGE = "docs/getting-started.md"
HASHING_PAGE = "docs/learning/consistent-hashing.md"
POLICY_PAGE = "docs/learning/custom-policy.md"
SAMPLES_PAGE = "docs/learning/sample-services.md"


@pytest.fixture(autouse=True)
def state_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader's load balancer and commands share a state folder, which has the admin token."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


class Checkout:
    """A directory in which every example gets the same port and the same state directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = free_port()
        self.log = folder / "log"
        for name in ("Makefile", "server"):
            (folder / name).symlink_to(ROOT / name)
        (folder / ".venv").symlink_to(sys.prefix)

    @contextmanager
    def serve(self, command: str, replicas: int) -> Iterator[None]:
        """Run a command that starts a load balancer, and end it as Ctrl-C does."""
        environment = make_environment(LB_PORT=str(self.port))
        argv = ["sh", "-c", "exec " + command.replace("make run", f"make run {NO_INSTALLATION}")]
        with self.log.open("w") as file:
            process = subprocess.Popen(
                argv, cwd=self.folder, env=environment, stderr=file, start_new_session=True
            )
        try:
            eventually(
                lambda: process.poll() is not None or self._count_replicas() == replicas, f"{command} serves"
            )
            assert process.poll() is None
            yield
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGINT)
            process.wait(WAIT_TIMEOUT)
            print(self.log.read_text())  # pytest shows it after a failure.
        assert "Traceback" not in self.log.read_text()

    def _count_replicas(self) -> int | None:
        try:
            response = request(self.port, "GET", "/lb/services")
        except OSError:
            return None
        if response.status != 200:
            return None
        return sum(int(service["up"]) for service in response.json["message"]["services"])


def kill_and_compare_log(checkout: Checkout) -> None:
    """Kill the process of `Server-1`, and wait for each line of the log that the README shows."""
    replicas = request(checkout.port, "GET", "/lb/replicas").json["message"]["replicas"]
    (process_id,) = (int(replica["id"]) for replica in replicas if replica["hostname"] == "Server-1")
    os.kill(process_id, signal.SIGKILL)

    (shown,) = find_examples("text")
    shown = shown.replace(" (exit code 137)", "")  # Only a container has an exit code after a signal.
    lines = mask_numbers(shown).replace("N:N:N  ", "").splitlines()  # A file gets another format of time.
    eventually(
        lambda: all(line in mask_numbers(checkout.log.read_text()) for line in lines),
        "the log has the README's lines",
    )


def mask_numbers(log: str) -> str:
    return re.sub(r"\d+(\.\d+)?", "N", log)


def deploy_and_roll_back(shop: Path, port: int) -> None:
    table = find_examples("toml", GETTING_STARTED_PAGE)[-1]
    shop.mkdir()
    (shop / "lb.toml").write_text(table)
    create_page, *commands = find_commands('echo "Version 1"', GETTING_STARTED_PAGE)
    run_in_shell(create_page, port, shop)
    pages = []
    for command in commands:
        run_in_shell(command, port, shop)
        pages.append(request(port, "GET", "/").body)
    assert pages == [b"Version 1\n", b"Version 1\n", b"Version 2\n", b"Version 1\n"]
    assert request(port, "GET", "/lb.toml").status == 404
    assert "shop-worker-1" in run_in_shell("loadbalancer status", port, shop)
    assert "cleaning up" in run_in_shell("loadbalancer cron run nightly", port, shop)


def follow_policy_tutorial(checkout: Checkout) -> None:
    """Run the tutorial's first steps, whatever has run before them."""
    (checkout.folder / "my.py").write_text(find_examples("python", POLICY_PAGE)[0])
    (checkout.folder / "server.toml").write_text(find_examples("toml", POLICY_PAGE)[0])
    (start,) = find_commands("make run", POLICY_PAGE)
    _, *commands = find_commands(". .venv/bin/activate", POLICY_PAGE)

    with checkout.serve(start, replicas=3):
        output = run_in_shell("\n".join(["set -e", *commands]), checkout.port, checkout.folder)
    assert set(re.findall(r"Hello from Server: Server-(\d)", output)) == {"1", "2", "3", "4"}


def run_sample_example(example: str, port: int, folder: Path) -> None:
    """Run the commands of a console example, and check that each prints the lines that are shown."""
    for command, shown in split_steps(example):
        if command.startswith("curl -N"):
            output = read_first_event(command, port, folder)
        else:
            output = run_in_shell(command, port, folder)
        for line in shown.splitlines():
            # An ellipsis, a causal label and a booking's ID stand for any text.
            parts = re.split(r"…|Server-\d~\S+|[0-9a-f-]{36}", line)
            assert re.search(".+".join(map(re.escape, parts)), output), f"{command} printed {output}"


def read_first_event(command: str, port: int, folder: Path) -> str:
    argv = [*command.replace(":5000/", f":{port}/").split(), "--max-time", str(WAIT_TIMEOUT)]
    with subprocess.Popen(argv, cwd=folder, stdout=subprocess.PIPE, text=True) as curl:
        assert curl.stdout is not None
        event = curl.stdout.readline() + curl.stdout.readline()
        curl.terminate()
    return event


@pytest.mark.long  # `tests/docker/test_compose.py` runs the same commands with containers.
@pytest.mark.exclusive
@pytest.mark.timeout(300)
def test_benchmark_loses_no_request(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    with checkout.serve("make run", replicas=3):
        run_console_examples("curl", checkout.port)
        check_benchmark(run_make_load(checkout.port, find_benchmark_options()))


@pytest.mark.wording
@pytest.mark.timeout(900)
def test_examples_work_in_order(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path)
    port = checkout.port
    with checkout.serve("make run", replicas=3):
        run_console_examples("curl", port)
        assert all(request(port, "GET", path).body.endswith(b"}\n") for path in ("/rep", "/add"))
        assert request(port, "GET", "/lb/").status == 200
        kill_and_compare_log(checkout)

    # `test_coursework_preset.py` checks the distribution, and a long test in `test_compose.py` the command
    # with Compose.
    _, preset = find_commands("docker compose --env-file", HASHING_PAGE)
    with checkout.serve(preset, replicas=3):
        assert re.fullmatch(r"Hello from Server: \d", request(port, "GET", "/home").json["message"])

    with checkout.serve("loadbalancer serve --empty", replicas=0):
        deploy_and_roll_back(tmp_path / "shop", port)

    for _ in range(2):
        follow_policy_tutorial(checkout)

    commands = find_examples("sh", SAMPLES_PAGE)[0].splitlines()

    # `demo` starts its own servers and waits for input, so `tests/e2e/samples` runs it.
    examples = [text for text in find_examples("console", SAMPLES_PAGE) if "analysis demo" not in text]
    for command, example, replicas in zip(commands, examples, (3, 3, 5), strict=True):
        with checkout.serve(command, replicas):
            run_sample_example(example, port, tmp_path)
            assert request(port, "GET", "/page").status == 200

    with checkout.serve("make run", replicas=3):
        check_benchmark(run_make_load(port))
    with checkout.serve("loadbalancer serve --empty", replicas=1):
        assert request(port, "GET", "/").body == b"Version 1\n", "no example discards a deployment"


@pytest.mark.parametrize(
    ("command", "is_text"),
    [
        ("make run ARGS='--replicas 1'", True),
        ("make run ARGS='--replicas 1 --log-format json'", False),
        ("make run ARGS='--replicas 1 --command \"python app.py\"'", False),
        ("loadbalancer serve --replicas 1", False),
    ],
    ids=["sample", "format-given", "own-application", "without-make"],
)
def test_log_in_a_file_is_text_only_for_the_sample_of_make_run(
    tmp_path: Path, command: str, is_text: bool
) -> None:
    checkout = Checkout(tmp_path)
    shutil.copy(ROOT / "tests/replicas/plain.py", tmp_path / "app.py")

    ready = "Ready: 1 replica" if is_text else '"code": "ready"'
    with checkout.serve(command, replicas=1):
        eventually(lambda: ready in checkout.log.read_text(), "the start is announced")

    assert ('"event":' not in checkout.log.read_text()) is is_text


@pytest.mark.wording
@pytest.mark.timeout(600)
def test_first_tutorial_works_as_printed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The environment of the tests stands in for the installation. `tests/docker` runs the steps for an image.
    _, serve, kill, benchmark, destroy, _, _ = find_examples("sh", tutorial.PAGE)
    _, (define_visit, _), (visit, usual_greetings), *_ = tutorial.list_console_steps()

    folder = tmp_path / "hello"
    tutorial.save_application(folder)
    checkout = Checkout(folder)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("LB_LOG_FORMAT", "text")  # A reader has a terminal.

    # A stall of the machine must not move a key to another replica.
    for variable in ("LB_HEARTBEAT_TIMEOUT", "LB_CONNECT_TIMEOUT"):
        monkeypatch.setenv(variable, str(WAIT_TIMEOUT))

    def run(commands: str) -> str:
        return run_in_shell(f"set -e\n{define_visit}\n{commands}", checkout.port, folder)

    with checkout.serve(serve, replicas=3):
        tutorial.check_console_steps(checkout.port)

        assert run(kill).count("Hello from") == 3
        eventually(lambda: "Server-1 is up again" in checkout.log.read_text(), "Server-1 is replaced")
        assert run(visit) == usual_greetings

        check_benchmark(run(benchmark))

        application = folder / "app.py"
        application.write_text(application.read_text().replace("Hello", "Hi"))
        run("loadbalancer restart")
        assert run(visit) == usual_greetings.replace("Hello", "Hi")

    run(destroy)
    assert not list(tmp_path.glob("state/loadbalancer/**/hello*"))


def test_pictures_exist() -> None:
    pictures = re.findall(r'src(?:set)?="([^"]+)"', (ROOT / "README.md").read_text())
    assert pictures
    assert all((ROOT / picture).exists() for picture in pictures)


def test_the_sentences_about_the_chart_match_its_data() -> None:
    cases = json.loads((ROOT / "analysis/results/report/a1.json").read_text())["result"]["cases"]
    counts = {case["label"]: case["counts"] for case in cases}
    readme = (ROOT / "README.md").read_text()
    assert f"send {max(counts['ring classic']) / 10_000:.0%} of the requests" in readme
    (limit,) = re.findall(r"within (\d+)%", readme)
    assert max(abs(count * 3 / 10_000 - 1) for count in counts["ring default"]) <= int(limit) / 100


def test_the_table_of_figures_matches_the_benchmark_results() -> None:
    readme = (ROOT / "README.md").read_text()
    rows = re.findall(r"\| (\d+) \| (\d+) \| (\d+) \|$", readme, re.MULTILINE)
    results = (ROOT / "analysis/results/bench/README.md").read_text()
    assert rows
    assert [row for row in rows if f"| {', '.join(row)} |" not in results] == []

    ratios = [float(ratio) for ratio in re.findall(r"\| (?:Caddy|Traefik) \| ([\d.]+) ", results)]
    assert f"need {min(ratios):.0f} to {max(ratios):.0f} times our CPU time" in readme

    memory = dict(re.findall(r"\| varied GETs \| ([\w ]+) \|[^|]+\|[^|]+\| \d+ \| (\d+) \|", results))
    assert f"{memory['default install']} MiB, against Caddy's {memory['Caddy']}." in readme


def test_the_median_latency_matches_the_report() -> None:
    (median,) = re.findall(r"the median is ([\d.]+ ms)", (ROOT / "README.md").read_text())
    report = (ROOT / "analysis/results/report/README.md").read_text()
    assert f"At 500 requests per second, the median latency is {median} with it" in report
