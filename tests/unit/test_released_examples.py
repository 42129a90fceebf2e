"""The Python examples and the command lines of each release work with the current code.

Each example is read from the release's commit, and runs once however many releases have it. The examples that
need a running load balancer are in `tests/e2e/install/test_released_examples.py`.
"""

import re
import runpy
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from analysis.simulation import Node
from analysis.simulation.command import simulate
from loadbalancer.cli.commands.root import commands
from loadbalancer.routing import policies
from loadbalancer.routing.upstream import Upstream
from tests.support.fleet.fakes import run
from tests.support.harness import loadbalancer
from tests.support.manual import list_released_examples, read_released_manual
from tests.support.proxy.middleware import admission_status
from tests.support.readme import split_steps
from tests.support.releases import (
    WITH_PROCESS_TYPES,
    WITH_SERVICES,
    list_releases_since,
    read_variants,
)

pytestmark = [
    pytest.mark.slow,
    # The examples use old names. For users that is a warning, which pytest would turn into an error.
    pytest.mark.filterwarnings(r"ignore:\S+ is deprecated; use \S+$:DeprecationWarning"),
]


def run_program(file: Path, source: str, **names: Any) -> dict[str, Any]:
    """Run Python code with some predefined names, and return all that it defines."""
    file.write_text(source)
    return runpy.run_path(str(file), names, run_name=file.stem)


def test_minimal_backends_run_a_fleet(tmp_path: Path) -> None:
    sources = read_variants("tests/unit/fleet/test_backend.py", list_releases_since(WITH_PROCESS_TYPES))
    for number, source in enumerate(sources):
        # The virtual clock and the event recorder are no part of the example, so today's take their place.
        source = source.replace("tests.unit.fleet.fakes", "tests.support.fleet.fakes")
        source = re.sub(r"(?m)^@scenario\n| scenario,", "", source)
        example = run_program(tmp_path / f"backend_{number}.py", source)
        run(example["test_minimal_backend_runs_fleet"]())
        run(example["test_failed_start_includes_late_output"]())


async def test_model_middleware_rejects_requests(tmp_path: Path) -> None:
    path = "loadbalancer/proxy/middleware/ip_allowlist.py"
    for number, source in enumerate(read_variants(path, list_releases_since(WITH_PROCESS_TYPES))):
        allowlist = run_program(tmp_path / f"middleware_{number}.py", source)["IpAllowlist"](["10.0.0.0/8"])
        assert await admission_status(allowlist, "10.1.2.3") == 200
        assert await admission_status(allowlist, "192.0.2.1") == 403


def test_example_policies_pick_each_upstream_once(tmp_path: Path) -> None:
    sources = set()
    for example in list_released_examples():
        if example.language == "diff" and "def pick" in example.text:
            # Only the code that the diff adds is promised to work. Its context lines may have changed.
            (change,) = re.findall(r"(?s)\+\+\+ \S+/policies.py\n(.*?)(?:\n--- |\Z)", example.text)
            definitions = re.findall(r"(?m)^\+(?:from|class) .*\n(?:\+.*\n)*", change)
            sources.add(re.sub(r"(?m)^\+", "", "".join(definitions)))
    assert sources

    upstreams = [Upstream(f"Server-{number}", number, "127.0.0.1", 8000 + number) for number in (1, 2, 3)]
    for number, source in enumerate(sorted(sources)):
        (name,) = re.findall(r"(?m)^class (\w+)", source)
        policy = run_program(tmp_path / f"policy_{number}.py", source, **vars(policies))[name](upstreams)
        tried: list[Upstream] = []
        for _ in upstreams:
            tried.append(policy.pick("alice", tried))
        assert set(tried) == set(upstreams), source
        assert policy.pick("alice", tried) is None, source


def test_simulator_examples_run(tmp_path: Path) -> None:
    simulated = 0
    for number, example in enumerate(list_released_examples()):
        if example.language != "python" or not re.search(r"(?m)^from analysis\.", example.text):
            continue

        file = tmp_path / f"example_{number}.py"
        classes = [value for value in run_program(file, example.text).values() if isinstance(value, type)]
        if any(issubclass(defined, Node) and defined.__module__ == file.stem for defined in classes):
            # Some algorithms are wrong on purpose, but none of them is with one node and one client.
            options = ["--nodes", "1", "--clients", "1", "--steps", "200"]
            result = CliRunner().invoke(simulate, [str(file), *options])
            assert result.exit_code == 0, f"{example.source} {example.page}\n{result.output}"
            simulated += 1
    assert simulated


def test_ring_files_give_the_same_rings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    seen = []
    for commit in WITH_SERVICES:
        manual = read_released_manual(commit)
        pages = ("rings.md", "consistent-hashing.md")
        files = manual.find_blocks("def hash_", *pages)
        steps = split_steps("".join(manual.find_blocks("$ loadbalancer ring ", *pages)))
        assert steps, commit
        if (files, steps) in seen:
            continue
        seen.append((files, steps))

        for text in files:
            Path(text.split()[1]).write_text(text)  # The first line is a comment with the file's name.
        for command, shown in steps:
            result = loadbalancer(*shlex.split(command, comments=True)[1:])
            assert result.returncode == 0, result.stderr
            # The wording may change, but the slots and the shares may not.
            assert re.findall(r"[\d.]*\d", result.stdout) == re.findall(r"[\d.]*\d", shown), command


def find_command_lines(text: str) -> Iterator[tuple[str, ...]]:
    """Yield the arguments of each `loadbalancer` command in a shell example."""
    for line in text.replace("\\\n", " ").replace(" ~/", " ").splitlines():
        if not (match := re.search(r"(?:^|^\$ |[;|&] |=\S+ |exec |bin/)loadbalancer ([a-z-].*)", line)):
            continue

        arguments = []
        for word in shlex.split(match[1], comments=True):
            if word.startswith(("|", "&", ";", "<", ">")):
                break
            arguments.append(word)
        yield tuple(arguments)


def parse_command_line(arguments: Sequence[str]) -> None:
    """Raise `click.UsageError` unless the arguments fit a command. The command does not run."""
    command: click.Command = commands
    context = None
    remaining = list(arguments)
    while isinstance(command, click.Group) and remaining:
        context = click.Context(command, parent=context)
        name = remaining.pop(0)
        subcommand = command.get_command(context, name)
        if subcommand is None:
            raise click.UsageError(f"there is no command {name}")
        command = subcommand
    command.make_context(arguments[0], remaining, parent=context)


def test_command_lines_are_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    lines = {
        arguments: example
        for example in list_released_examples()
        if example.language in ("", "sh", "console") and example.page != "docs/reference/commands.md"
        for arguments in find_command_lines(example.text)
    }
    assert ("up", "--dry-run") in lines

    rejected = []
    for arguments, example in lines.items():
        # The reader has written the files that the command names.
        for word in arguments:
            if re.fullmatch(r"[\w.]+\.(py|tar|toml)", word):
                Path(word).touch()

        try:
            parse_command_line(arguments)
        except click.UsageError as error:
            rejected.append(f"{example.source} {example.page}: {shlex.join(arguments)}: {error}")
    assert not rejected, "\n".join(rejected)
