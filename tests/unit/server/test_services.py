"""The names of services and replicas, and the error messages for wrong ones."""

import re
import runpy
import subprocess
import sys

import pytest

from server.greeting import ADJECTIVES, NOUNS, format_greeting, generate_display_name
from server.services import SERVICES, SampleService, ServiceConfigError, create_service_app


def test_display_name_is_deterministic() -> None:
    names = {generate_display_name(f"Server-{number}") for number in range(1, 200)}
    assert len(names) > 190
    for name in names:
        first, second, noun = name.split(" ")
        assert first in ADJECTIVES
        assert second in ADJECTIVES
        assert first != second
        assert noun in NOUNS
    # These values are the same in every process and on every machine.
    assert len(ADJECTIVES) == len(NOUNS) == 20
    assert format_greeting("Server-1") == "Hello. This is audacious fantastical Comet. Let's go!"


def test_rejects_unknown_service() -> None:
    with pytest.raises(ServiceConfigError, match=r"'hotel'.*home"):
        create_service_app("hotel", "a")


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVICES)
def test_every_service_has_heartbeat_route(name: str) -> None:
    rules = {rule.rule for rule in create_service_app(name, "a").url_map.iter_rules()}
    assert "/heartbeat" in rules


@pytest.mark.parametrize(
    ("arguments", "environment", "pattern"),
    [
        (["hotel"], {}, "'hotel'.*home"),
        ([], {"SERVICE": "hotel"}, "'hotel'.*home"),
        (["home", "home"], {}, "home home"),
        (["home"], {"PORT": "0"}, "PORT.*65535.*'0'"),
        (["home"], {"PORT": "0" * 5000}, "PORT.*65535.*'000"),
    ],
)
def test_invalid_arguments_exit_with_one_line_error(
    arguments: list[str],
    environment: dict[str, str],
    pattern: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(sys, "argv", ["server", *arguments])
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit) as ended:
        runpy.run_module("server", run_name="__main__")
    assert ended.value.code == 2
    stderr = capsys.readouterr().err
    assert stderr.startswith("server: ")
    assert re.search(pattern, stderr)
    assert stderr.count("\n") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("service", "library", "pattern"),
    [
        ("bookings", "sqlalchemy", "'bookings'.*'bookings'"),
        ("ratings", "msgspec", "'ratings'.*'cluster'"),
        ("likes --join http://127.0.0.1:1", "msgspec", "make .venv/|pip install"),
        ("home", "quart", "Python"),
    ],
)
def test_missing_library_exits_with_one_line_error(service: str, library: str, pattern: str) -> None:
    without = (
        f"import runpy, sys; sys.modules[{library!r}] = None; runpy.run_module('server', run_name='__main__')"
    )
    ended = subprocess.run([sys.executable, "-c", without, *service.split()], capture_output=True, text=True)
    assert ended.returncode in (1, 2)
    assert ended.stderr.startswith("server: ")
    assert library in ended.stderr
    assert re.search(pattern, ended.stderr)
    assert ended.stderr.count("\n") == 1


@pytest.mark.parametrize("extra", ["", "cluster"])
def test_missing_package_of_an_edited_sample_names_the_requirements(tmp_path, monkeypatch, extra):
    (tmp_path / "edited_sample.py").write_text("import absent_package\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(SERVICES, "home", SampleService("edited_sample", extra))

    with pytest.raises(ServiceConfigError, match=r"absent_package.*server/requirements\.txt"):
        create_service_app("home", "a")
