"""The lines that steps leave in a pipe and on a terminal, and the URL of the result."""

import io
import re
from contextlib import redirect_stderr, suppress

import pytest

from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.follow import outcome
from loadbalancer.cli.output import steps
from tests.support.cli.responses import (
    make_summary,
)
from tests.support.harness import eventually


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_quick_step_leaves_one_plain_line() -> None:
    with redirect_stderr(io.StringIO()) as pipe, steps.Step("building") as step:
        step.capture_output().write(b"noise\n")
        step.finish("built")
    assert re.fullmatch(r"  built +\d+\.\d s\n", pipe.getvalue())


def test_failed_step_shows_all_its_output() -> None:
    with redirect_stderr(io.StringIO()) as pipe, suppress(CommandError), steps.Step("building") as step:
        step.capture_output().write(b"first\n\x1b[91mlast")
        step.finish("built")
        raise CommandError("failed")
    assert pipe.getvalue() == "  building\n    first\n    last\n"


def test_slow_step_shows_only_its_title(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "SLOW_STEP_SECONDS", 0)
    with redirect_stderr(io.StringIO()) as pipe, steps.Step("building") as step:
        step.capture_output().write(b"noise\n")
        eventually(lambda: "building" in pipe.getvalue(), "the step shows its title")
    assert pipe.getvalue() == "  building\n"


def test_terminal_shows_the_latest_line_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    with redirect_stderr(Terminal()) as terminal, suppress(CommandError), steps.Step("building") as step:
        step.capture_output().write(b"first\nlatest\n\n")
        eventually(lambda: "latest" in terminal.getvalue(), "the step shows its progress")
        assert "first" not in terminal.getvalue()
        raise CommandError("failed")
    assert "first" in terminal.getvalue()


def test_spinner_breaks_no_line_that_is_printed_beside_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "40")
    command = "docker run --rm -v uploads-web-1:/from -v uploads:/to debian cp -an /from/. /to"
    with redirect_stderr(Terminal()) as terminal, steps.Step("deploying"):
        steps.print_step(command)
    assert command in terminal.getvalue()


def test_verbose_step_shows_whole_lines_while_it_runs(request: pytest.FixtureRequest) -> None:
    steps.verbose.set()
    request.addfinalizer(steps.verbose.clear)
    with redirect_stderr(io.StringIO()) as pipe, steps.Step("building") as step:
        output = step.capture_output()
        output.write(b"first\nla")
        eventually(lambda: "first" in pipe.getvalue(), "the step shows its output")
        output.write(b"st\n")
    assert pipe.getvalue() == "  building\n    first\n    last\n"


@pytest.mark.parametrize("no_color", ["", "1"])
def test_terminal_shows_the_running_step_and_color(no_color: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", no_color)
    with redirect_stderr(Terminal()) as terminal, steps.Step("building"):
        steps.print_step("failed", color="red")
    assert "building" in terminal.getvalue()
    assert ("\x1b[31m" in terminal.getvalue()) == (not no_color)


@pytest.mark.parametrize(
    ("url", "address", "binding", "expected"),
    [
        ("https://shop.test/api", "ssh://me@server.test", "", "https://shop.test/api"),
        ("http://*:8000", "ssh://me@[2001:db8::1]:2222", "", "http://[2001:db8::1]:8000"),
        ("http://*", "unix:/run/admin.sock", "", "http://localhost"),
        ("http://*:8000", "docker://web", "0.0.0.0:80\n[::]:80", "http://engine.test"),
        ("http://*:8000", "docker://web", "127.0.0.1:81", "http://127.0.0.1:81"),
        ("https://shop.test", "docker://web", "0.0.0.0:8443", "https://shop.test:8443"),
        ("http://*:8000", "docker://web", "", None),
        ("http://shop.test:8000", "docker://web", "127.0.0.1:20000", None),
    ],
)
def test_url_is_the_one_that_visitors_use(
    url: str, address: str, binding: str, expected: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    outputs = {"port": binding, "context": "ssh://me@engine.test"}
    monkeypatch.setattr(outcome, "run_docker", lambda command, *args: outputs[command])
    assert outcome.complete_url(url, address) == expected


@pytest.mark.wording
@pytest.mark.parametrize(
    ("binding", "place"),
    [("127.0.0.1:20000", " at http://127.0.0.1:20000, for the host shop.test"), ("", "")],
)
def test_host_on_a_loopback_port_is_named_with_that_port(binding, place, monkeypatch):
    monkeypatch.setattr(outcome, "run_docker", lambda *args: binding)
    urls = ["http://shop.test:8000", "http://web:8000"]
    row = make_summary("web", version=2, addresses=["shop.test"], urls=urls)
    assert outcome.describe_serving(row, "docker://web") == f"Version 2 of web is serving{place}"
