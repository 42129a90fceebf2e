"""The options that a suggested command gets, and how commands travel beside their message."""

import copy
import json
from collections.abc import Iterator

import click
import pytest

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.destinations import add_destination
from loadbalancer.api.problems import Remedies, Remedy
from loadbalancer.cli.client.response import AdminResponse, extract_message
from loadbalancer.cli.commands.root import commands
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.follow.deploy_progress import describe_drift
from loadbalancer.cli.output.hints import CommandTarget, complete_commands, set_target
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry

STAGING = CommandTarget(destination="test", has_project=True)

OTHER_FILE = CommandTarget(
    project_url="ssh://a@b", config="my site.toml", destination="test", has_project=True
)


@pytest.fixture(autouse=True)
def context() -> Iterator[None]:
    with click.Context(commands):
        yield


@pytest.mark.parametrize(
    ("target", "name", "options"),
    [
        (CommandTarget(), "up", ""),
        (STAGING, "jobs logs", " --destination test"),
        (STAGING, "serve", ""),
        (STAGING, "of a later release", ""),
        (CommandTarget(url="https://b", insecure=True), "status", " --url https://b --insecure"),
        (CommandTarget(project_name="shop", has_project=True), "down", " --project-name shop"),
        (CommandTarget(project_name="shop", has_project=True), "logs", ""),
        (OTHER_FILE, "down", " --config 'my site.toml' --destination test"),
        (OTHER_FILE, "logs", " --url ssh://a@b"),
        (CommandTarget(url="docker://web"), "logs", " --url docker://web"),
        (CommandTarget(url="docker://web"), "up", ""),
        (CommandTarget(compose_options=("--file", "prod.yml")), "up", " --file prod.yml"),
        (CommandTarget(compose_options=("--file", "prod.yml")), "logs", ""),
    ],
)
def test_command_gets_the_options_that_it_takes(target: CommandTarget, name: str, options: str) -> None:
    set_target(target)
    assert str(Command(name)) == f"loadbalancer {name}{options}"


def test_command_omits_the_only_service_of_a_project() -> None:
    set_target(CommandTarget(has_project=True, only_service="shop"))
    assert str(Command("logs", service="shop")) == "loadbalancer logs"
    assert str(Command("logs", service="blog")) == "loadbalancer logs --service blog"


def test_only_listed_commands_are_completed() -> None:
    advice = Message(
        "run `", Command("up", project="shop.test"), "` or `", Command("rollback", ["2"], "web-test")
    )
    message = copy.deepcopy(Message("the app printed 'é loadbalancer up'; ", advice, "`"))
    set_target(STAGING)

    assert complete_commands(message, message.commands) == (
        "the app printed 'é loadbalancer up'; run `loadbalancer up --project-name shop --destination test` "
        "or `loadbalancer rollback 2 --service web-test --destination test`"
    )


def test_command_for_another_project_gets_no_destination() -> None:
    message = Message("run ", Command("resume", service="web"))
    set_target(CommandTarget(project_url="ssh://a@b", destination="test", has_project=True))

    assert complete_commands(message, message.commands, ["web"]) == f"{message} --url ssh://a@b"


def test_command_is_meant_for_the_first_service():
    message = Message("run ", Command("up"))
    set_target(STAGING)

    assert complete_commands(message, message.commands, ["hooks", "web-test"]) == message


@pytest.mark.parametrize(
    ("service", "project", "destination"),
    [
        ("web-test", "shop.test", "test"),
        ("web-test", "test", ""),
        ("web", "shop.test", ""),
        ("example-com", "example.com", ""),
    ],
)
def test_destination_of_an_earlier_release_is_the_suffix_of_both_names(service, project, destination):
    projects = {"shop": "shop", "own": "", service: project}
    state = DesiredServiceList(wanted=[ServiceEntry(name=name, project=projects[name]) for name in projects])
    assert state.destinations[service] == destination


@pytest.mark.parametrize(("project", "destination"), [("preview", "test"), ("shop.test", "")])
def test_stored_destination_counts_whatever_the_names(project, destination):
    origin = {"file": "lb.toml", "checkout": "", "repository": [], "commits": [], "hosts": []}
    entry = ServiceEntry(name="web-test", project=project, origin=origin | {"destination": destination})
    state = DesiredServiceList(wanted=[ServiceEntry(name="shop", project="shop"), entry])
    assert state.destinations["web-test"] == destination


def test_only_an_up_without_a_destination_gets_one():
    up, resume = Command("up", ["--yes"]), Command("resume")
    remedies = Remedies(
        Remedy("run", resume, up), Message("or `", Command("up", ["--destination", "test"]), "`")
    )

    named = add_destination(remedies, "test")
    assert named.items[0].steps == [str(resume), f"{up} --destination test"]
    assert (named.items[1], len(named.commands)) == (remedies.items[1], 3)


@pytest.mark.parametrize("target", [CommandTarget(), STAGING])
def test_drift_of_a_destination_is_resolved_there(target):
    set_target(target)
    (line,) = describe_drift("web-test", ["code"], is_project=True, destination="test")
    assert line.endswith("loadbalancer up --destination test")


@pytest.mark.parametrize("header", [None, "[{", "[1]"])
def test_error_without_a_list_of_commands_keeps_its_text(header: str | None) -> None:
    body = json.dumps({"message": "<Error> run loadbalancer up again", "status": "failure"}).encode()
    set_target(STAGING)

    with pytest.raises(CommandError, match=r"^run loadbalancer up again$"):
        extract_message(AdminResponse(400, body, commands=header), "http://127.0.0.1")
