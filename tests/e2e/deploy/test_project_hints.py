"""A suggested command or key removes the error, and stays in the destination."""

import io
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds, url_of
from tests.support.fake_engine import FakeEngine
from tests.support.folders import write_files
from tests.support.harness import CommandResult, LoadBalancer, loadbalancer
from tests.support.middleware_rig import ANN_ENTRY
from tests.support.shop_project import describe, get

SITE = '[service.web]\nhost = "shop.test"\nstatic = "public"\n'

STAGING = '[service.web]\nhost = "staging.test"\n'


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    files = {"lb.toml": SITE, "lb.staging.toml": STAGING, "public/index.html": "old"}
    monkeypatch.chdir(write_files(tmp_path / "shop", files))
    return Path.cwd()


@pytest.fixture
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as server:
        yield server


def run(lb: LoadBalancer, line: str) -> CommandResult:
    return loadbalancer(*shlex.split(line), env={"LB_URL": url_of(lb)})


def follow(lb: LoadBalancer, line: str) -> str:
    """Run a command, and then the one that it suggests. Return the output of the latter."""
    first = run(lb, line)
    (hint,) = re.findall(r"loadbalancer ([^`\n]+)", first.stdout + first.stderr)
    result = run(lb, hint)
    assert_succeeds(result)
    return result.stdout


def test_suggested_commands_stay_in_the_destination(lb: LoadBalancer, shop: Path) -> None:
    assert_succeeds(run(lb, "up"))
    follow(lb, "rollback -d staging")
    write_files(shop, {"public/index.html": "new"})
    follow(lb, "apply lb.toml -d staging")
    follow(lb, "rollback -d staging")
    assert get(lb, "/", "staging.test").body == b"new"

    assert_succeeds(run(lb, "rollback -d staging"))
    assert "rejected" in follow(lb, "rollback -d staging")
    follow(lb, "status -d staging")
    assert get(lb, "/", "staging.test").body == b"new"

    assert_succeeds(run(lb, "pause --maintenance -d staging"))
    assert "resume --destination staging" in " ".join(run(lb, "status -d staging").stderr.split())
    (option,) = re.findall(r"--project-name \S+", run(lb, "up -d staging -p other").stderr)
    assert_succeeds(run(lb, f"up -d staging {option}"))

    write_files(shop, {"lb.toml": '[service.other]\nstatic = "public"', "lb.staging.toml": ""})
    follow(lb, "up --dry-run -d staging")
    assert "web-staging: it stays removed" in assert_succeeds(run(lb, "up --dry-run -d staging"))
    assert get(lb, "/").body == b"old"
    assert len(describe(lb, "versions", "web")["versions"]) == 1


def test_suggested_commands_repeat_the_file_and_the_address(lb: LoadBalancer, shop: Path) -> None:
    def suggest_after_up(tables: str) -> list[str]:
        write_files(shop, {"other site.toml": tables})
        result = loadbalancer("up", "--config", "other site.toml", "--url", url_of(lb))
        return shlex.split(re.findall(r"loadbalancer ([^`\n]+)", result.stderr)[-1])

    # The server suggests this command.
    broken = '[service.extra]\nhost = "extra.test"\nstatic = "public"\nrelease-command = "false"\n'
    assert_succeeds(loadbalancer(*suggest_after_up(broken)))

    # The client suggests this one.
    working = broken.replace('release-command = "false"', "")
    write_files(shop, {"other site.toml": SITE + working})
    assert_succeeds(run(lb, "up --config 'other site.toml'"))
    assert_succeeds(loadbalancer(*suggest_after_up(SITE)))

    assert (get(lb, "/").status, get(lb, "/", "extra.test").status) == (200, 404)


def test_destination_shares_a_volume_only_if_its_own_file_says_so(tmp_path: Path, shop: Path) -> None:
    sharing = 'shared-volume = "data"'
    table = f'[service.web]\nhost = "shop.test"\nimage = "a:1"\nreplicas = 1\nvolume = "data:/db"\n{sharing}'
    with FakeEngine(tmp_path) as engine, engine.load_balancer("--empty", replicas=None) as lb:
        write_files(shop, {"lb.toml": f"{table}\nreplica-port = {engine.replica_port}"})
        assert run(lb, "up -d staging").error_code is ErrorCode.VOLUME_IN_USE, (
            "although it would be the first"
        )
        assert_succeeds(run(lb, "up"))
        containers = {*engine.containers}
        refused = run(lb, "up -d staging")
        assert refused.error_code is ErrorCode.VOLUME_IN_USE
        assert_mentions(refused.stderr, sharing, "lb.staging.toml")
        assert {*engine.containers} == containers
        for line in (sharing, 'volume = "trial:/db"'):
            write_files(shop, {"lb.staging.toml": STAGING + line})
            assert_succeeds(run(lb, "up --dry-run -d staging"))


def test_only_a_deployed_destination_may_inherit_secrets(lb: LoadBalancer, shop: Path) -> None:
    protected = f'{SITE}basic-auth = "{ANN_ENTRY}"\n'
    write_files(shop, {"lb.toml": protected})
    refused = run(lb, "up -d staging")
    assert refused.error_code is ErrorCode.MISSING_OPTION
    assert_mentions(refused.stderr, "basic-auth", "lb.staging.toml")
    assert get(lb, "/", "staging.test").status == 404

    write_files(shop, {"lb.toml": SITE})
    assert_succeeds(run(lb, "up -d staging"))
    write_files(shop, {"lb.toml": protected})
    warned = run(lb, "up -d staging")
    assert_succeeds(warned)
    assert_mentions(warned.stderr, "warning", "basic-auth", "lb.staging.toml")


def test_deploy_asks_on_a_terminal_before_it_ships_the_old_code(lb: LoadBalancer, shop: Path) -> None:
    assert_succeeds(run(lb, "up"))
    keyboard = io.StringIO("n\n")
    with mock.patch.object(keyboard, "isatty", return_value=True), mock.patch.object(sys, "stdin", keyboard):
        assert run(lb, "deploy").error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert_succeeds(run(lb, "deploy --yes"))


def test_a_destination_is_told_where_to_write_public(lb: LoadBalancer, shop: Path) -> None:
    hook = '[service.hook]\nhost = "staging.test"\n'
    site = f'{SITE}[service.hook]\npath = "/hook"\nstatic = "public"\npublic = true\n'
    write_files(shop, {"lb.toml": site, "lb.staging.toml": f'{STAGING}allow = "127.0.0.1"\n{hook}'})

    assert_mentions(run(lb, "up --dry-run -d staging").stderr, "public = true", "lb.staging.toml")
    with (shop / "lb.staging.toml").open("a") as file:
        file.write("public = true\n")
    assert_succeeds(run(lb, "up --dry-run -d staging"))


def test_up_refuses_a_password_in_a_variable_that_it_does_not_read(lb: LoadBalancer, shop: Path) -> None:
    variables = {"LB_URL": url_of(lb), "LB_BASIC_AUTH": ANN_ENTRY}
    refused = loadbalancer("up", env=variables)
    assert_mentions(refused.stderr, "LB_BASIC_AUTH", "basic-auth")
    assert (get(lb, "/").status, ANN_ENTRY in refused.stderr) == (404, False)

    write_files(shop, {"lb.toml": f'{SITE}basic-auth = "{ANN_ENTRY}"'})
    assert_succeeds(loadbalancer("up", env=variables))
