"""Input that is far beyond a limit of size or nesting gets an error that names the limit."""

import json
from pathlib import Path

import pytest

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.artifacts.file_selection import select_files
from loadbalancer.artifacts.withheld_files import WithheldFiles
from loadbalancer.cli.compose.reading import files, project
from loadbalancer.cli.compose.reading.choices import ComposeOptions
from loadbalancer.cli.compose.reading.model import ProjectRefusedError
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.loader.sources import load_settings
from loadbalancer.config.settings import Settings
from loadbalancer.errors import BadRequestError
from tests.support.harness import loadbalancer

LONG_SCHEDULE = "1," * 750_000 + "1 * * * *"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("app.py").write_text("from flask import Flask\napp = Flask(__name__)\n")
    Path("requirements.txt").write_text("flask\n")
    return tmp_path


def load_service(options):
    request = ProjectRequest.model_validate({"services": {"shop": {"options": {"command": "x", **options}}}})
    list(load_project(request, Settings(backend="process")))


@pytest.mark.parametrize("levels", [60, 900, 100_000])
def test_deep_json_body(levels):
    with pytest.raises(BadRequestError, match="50 levels"):
        parse_json_object(b'{"a": ' + b"[" * levels + b"]" * levels + b"}", example="{}")


def test_deep_folder(folder):
    Path("data", *"d" * 150).mkdir(parents=True)

    with pytest.raises(BadRequestError, match=r"data/d/d nests .* 100 levels"):
        select_files(folder)
    with pytest.raises(ValueError, match="100 levels"):
        WithheldFiles(folder, ()).check_build_context(folder / "Dockerfile")
    assert "100 levels" in loadbalancer("init").stderr


@pytest.mark.parametrize("name", ["compose.yaml", "compose.override.yaml", "included.yaml"])
@pytest.mark.parametrize(
    ("text", "limit"),
    [
        ("x-a: " + "[" * 5000 + "]" * 5000, "50 levels"),
        ("x-a: " + "{a:\n" * 5000 + "}" * 5000, "50 levels"),
        ("x-a:\n" + "- " * 5000 + "a", "50 levels"),
        ("".join(f"{' ' * level}x-a:\n" for level in range(2000)), "50 levels"),
        ("#" * 5_000_000, "4,194,304 bytes"),
    ],
    ids=["lists", "keys", "dashes", "indentation", "size"],
)
def test_compose_is_not_asked_to_read_an_oversized_file(folder, monkeypatch, name, text, limit):
    monkeypatch.delattr(project, "_call_compose")
    Path("compose.yaml").write_text("include: [included.yaml]")
    Path(name).write_text(text)

    with pytest.raises(ProjectRefusedError, match=limit):
        project.load_project(ComposeOptions())


def test_many_brackets_and_dashes_are_no_nesting(folder):
    Path("compose.yaml").write_text("x-a:\n" + "  - [{a: '${A}'}]\n" * 5000 + "x-b: |\n  " + "-" * 5000)
    files.check_limits(())


def test_huge_ignore_files(folder):
    for name in (".gitignore", ".dockerignore"):
        Path(name).write_text("a\n" * 600_000)
    Path("data").mkdir()

    with pytest.raises(BadRequestError, match=r"\.gitignore: .* 1,048,576 bytes"):
        select_files(folder)
    with pytest.raises(ValueError, match=r"\.dockerignore: .* 1,048,576 bytes"):
        WithheldFiles(folder, ()).check_build_context(folder / "Dockerfile")


@pytest.mark.parametrize(
    "options",
    [
        {"cron": {"nightly": {"command": "x", "schedule": LONG_SCHEDULE}}},
        {"command": "a" * 1_500_000},
        {"private": [f"/{number}" for number in range(100_000)]},
    ],
    ids=["table", "text", "list"],
)
def test_long_value_of_a_project(options):
    with pytest.raises(SettingsError, match=rf"^{next(iter(options))} .* 65,536 characters; shorten it$"):
        load_service(options)


def test_only_the_first_unknown_keys_are_listed():
    service = {"options": {f"key{number}": 1 for number in range(1000)}}
    request = ProjectRequest.model_validate({"services": {"shop": service, "blog": service}})

    with pytest.raises(SettingsError) as error:
        list(load_project(request, Settings(backend="process")))
    assert str(error.value).count("unknown option") == 50


def test_too_many_services_are_refused_before_any_is_loaded():
    request = ProjectRequest.model_validate({"services": {f"s{n}": {"options": {}} for n in range(1001)}})

    with pytest.raises(SettingsError, match="at most 1000"):
        next(load_project(request, Settings(backend="process")))


def test_long_value_of_a_server(folder):
    Path("lb.toml").write_text(
        f'command = "x"\n[cron.a]\ncommand = "x"\nschedule = {json.dumps(LONG_SCHEDULE)}'
    )

    with pytest.raises(SettingsError, match="65,536 characters"):
        load_settings({}, folder / "lb.toml", {})


def test_long_lists_of_addresses_and_variables_are_accepted():
    addresses = [f"10.0.{number // 256}.{number % 256}" for number in range(7000)]
    load_service({"allow": addresses, "env": {"KEY": "a" * 100_000}})
