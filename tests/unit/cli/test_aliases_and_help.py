"""Command aliases, usage hints and help."""

import re

import click
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.commands.key_help import TABLES, find_keys, list_keys
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.commands.serve_options import COMMON_OPTIONS
from loadbalancer.config.settings import FLAG_OPTIONS, Settings, to_option_name
from tests.support.assertions import assert_mentions
from tests.support.harness import free_port, loadbalancer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("start -d", "`loadbalancer serve`"),
        ("start", "`loadbalancer serve`"),
        ("stop worker", "scale worker=0"),
        ("--service docs stop", "SIGTERM"),
        ("reload", "`loadbalancer apply FILE`"),
        ("validate", "`loadbalancer up --dry-run`"),
        ("open", "`loadbalancer services`"),
        ("env unset A", "the Compose file"),
        ("env set A=1", "`loadbalancer deploy --env NAME=VALUE`"),
        ("stauts", "`loadbalancer status`"),
        ("serve python3 -m http.server", "--command 'python3 -m http.server'"),
        ("serve --port 80 -- gunicorn app:app", "--command 'gunicorn app:app'"),
        ("serve shop:2", "--image shop:2"),
        ("serve lb.toml", "--config lb.toml"),
        ("serve -p 80", "--port"),
        ("serve -d", "`loadbalancer unit`"),
        ("status --port 80", "--url"),
        ("serve --replicas three", "'three'"),
        ("serve --start-timeout 30s", "'30s'"),
        ("rollback two", "'two'"),
        ("scale many", "'many'"),
        ("add web", "`add 1 web`"),
        ("deploy shop:1 --image shop:2", "shop:1"),
        ("help nonsense", "https"),
    ],
)
def test_usage_error_suggests_fix(line: str, advice: str) -> None:
    refused = loadbalancer(*line.split())
    assert (refused.returncode, refused.stderr.count("\n")) == (2, 1)
    assert refused.error_code in (ErrorCode.USAGE_ERROR, ErrorCode.INVALID_OPTION)
    assert advice in refused.stderr


@pytest.mark.parametrize(
    "line",
    [
        "ls",
        "--json ps",
        "-f -n 5 logs",
        "--service status rm 1",
        "--service=a rm a-1",
        "deploy --image shop:2",
    ],
)
def test_accepts_aliases_and_option_orders(line: str) -> None:
    url = f"http://127.0.0.1:{free_port()}"
    failed = loadbalancer(*line.split(), env={"LB_URL": url})
    assert (failed.returncode, failed.error_code) == (1, ErrorCode.NOT_RUNNING)
    assert_mentions(failed.stderr, url, "--url", "LB_URL")


@pytest.mark.wording
def test_help_describes_every_command_in_80_columns() -> None:
    first, serve = (
        loadbalancer(*words, env={"COLUMNS": "80"}).stdout for words in (["help"], ["serve", "-h"])
    )
    for name in commands.list_commands(click.Context(commands)):
        assert re.search(rf"(?m)^  {name} +[A-Z]", first), name
    assert max(map(len, (first + serve).splitlines())) <= 80
    assert all(option in "".join(serve.splitlines()[:16]) for option in COMMON_OPTIONS)
    assert {*map(to_option_name, FLAG_OPTIONS)} <= {*serve.split()}
    for option, default in re.findall(r"--(\w+) .*\[(.+)\]", serve):
        assert str(Settings.model_fields[option].default) == default


def test_help_explains_commands_topics_and_options() -> None:
    assert loadbalancer("help", "deploy").stdout == loadbalancer("deploy", "--help").stdout
    assert "LB_ACME_EMAIL" in loadbalancer("help", "https").stdout
    assert re.findall(r"LB_\w+", loadbalancer("help", "--sticky").stdout) == ["LB_STICKY"]
    assert loadbalancer("help", "all").stdout.count("env:") == len(FLAG_OPTIONS) + 1
    assert loadbalancer("version").stdout == loadbalancer("--version").stdout


@pytest.mark.slow
def test_help_lists_the_options_of_a_topic() -> None:
    assert "LB_BASIC_AUTH" in loadbalancer("help", "middleware").stdout
    assert "LB_FLEET" in loadbalancer("help", "replicas").stdout


@pytest.mark.slow
def test_help_shows_the_description_example_and_guide_of_every_key() -> None:
    for key in list_keys(*TABLES):
        shown = " ".join(loadbalancer("help", f"--{key.title}").stdout.split())

        for part in (key.field.description, *key.examples, key.guide or ""):
            assert " ".join(part.split()) in shown, key.title


@pytest.mark.parametrize(
    ("subject", "titles"),
    [
        ("persist", ["persist"]),
        ("memory", ["memory"]),
        ("host", ["host", "host"]),
        ("answer_header", ["response-header"]),
        ("schedule", ["cron.JOB.schedule"]),
        ("process.mail.memory", ["process.TYPE.memory"]),
        ("build", ["build.context", "build.dockerfile", "build.target", "build.args"]),
        ("cron.memory", []),
        ("code", []),
    ],
)
def test_help_finds_keys_as_users_spell_them(subject: str, titles: list[str]) -> None:
    assert re.findall(r"(?m)^(\S+):$", loadbalancer("help", subject).stdout) == titles


@pytest.mark.parametrize("name", [*filter(find_keys, commands.list_commands(click.Context(commands)))])
def test_help_prefers_a_command_and_points_to_the_key(name: str) -> None:
    shown = loadbalancer("help", name).stdout

    assert shown.startswith(loadbalancer(name, "--help").stdout)
    assert f"help --{name}" in shown


def test_help_explains_the_option_that_is_no_key() -> None:
    assert "LB_CONFIG" in loadbalancer("help", "--config").stdout
