"""The directory selects the project, and no command reaches another one."""

import json
import random
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.status import ProjectOrigin
from loadbalancer.cli.project.origin import is_related
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, CommandResult, LoadBalancer, loadbalancer
from tests.support.shop_project import describe, get

WEB = f"web: {PYTHON} -S -m http.server --bind 127.0.0.1 $PORT\n"

QUICK_COMMANDS = (
    *("status --json", "logs", "logs worker", "env", "versions --json", "rep", "jobs list", "cron list"),
    *("scale web=2", "run -n cat index.html", "exec -n true", "pause --seconds 0.1", "resume"),
)

SLOW_COMMANDS = ("scale worker=2", "restart worker", "add 1", "deploy --bake 0", "rollback", "rm 1")


@pytest.fixture
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as server:
        yield server


def run(directory: Path, lb: LoadBalancer, line: str) -> CommandResult:
    with chdir(directory):
        return loadbalancer(*shlex.split(line), env={"LB_URL": url_of(lb)})


def git(directory: Path, *arguments: str) -> None:
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.org")
    subprocess.run(["git", *identity, *arguments], cwd=directory, check=True, capture_output=True)


def write_repository(directory: Path, service: str, text: str, code: str = 'static = "."') -> Path:
    table = f'[service.{service}]\nhost = "{text}.test"\n{code}\n'
    procfile = f"{WEB}worker: cat index.html; echo; sleep 900"
    write_files(directory, {"lb.toml": table, "index.html": text, "Procfile": procfile, "src/a": ""})
    git(directory, "init")
    git(directory, "add", ".")
    git(directory, "commit", "-m", text)
    return directory


@pytest.mark.parametrize(
    "further", [(), pytest.param(SLOW_COMMANDS, marks=pytest.mark.long)], ids=["quick", "all"]
)
def test_no_command_reaches_another_project(
    tmp_path: Path, lb: LoadBalancer, further: tuple[str, ...]
) -> None:
    code = 'folder = "."\nreplicas = 1\nbake = 0\nskew-window = 0.1'
    blog = write_repository(tmp_path / "one/app", "web", "blog", code)
    stranger = write_repository(tmp_path / "two/app", "web", "stranger", code)
    (stranger / "lb.toml").write_text((blog / "lb.toml").read_text())
    shop = write_repository(tmp_path / "shop", "shop", "shop", code)
    (shop / "lb.staging.toml").write_text('[service.shop]\nhost = "staging.test"')
    assert_succeeds(run(blog, lb, "up"))
    assert run(shop, lb, "rollback").error_code is ErrorCode.UNKNOWN_SERVICE
    assert_succeeds(run(shop / "src", lb, "up"))
    assert_succeeds(run(shop, lb, "up -d staging"))

    def observe(service: str) -> object:
        processes = describe(lb, "processes", service)["processes"]
        ids = [[replica["id"] for replica in process["replicas"]] for process in processes]
        return ids, len(describe(lb, "versions", service)["versions"]), describe(lb, "jobs", service)

    def read_output(line: str) -> str:
        result = run(shop / "src", lb, line)
        return assert_succeeds(result) + result.stdout

    lines = random.Random(1).sample(QUICK_COMMANDS, len(QUICK_COMMANDS))
    lines += [*further, "down"]
    before = observe("web")
    for line in (*lines, "up", "forget web"):
        assert run(stranger, lb, line).error_code is ErrorCode.SERVICE_IN_USE, line
    production = observe("shop")
    for line in (*lines, "forget shop"):
        staged = re.sub(r"^\w+( list)?", r"\g<0> --destination staging", line)
        assert "blog" not in read_output(staged), line
        assert (observe("web"), observe("shop")) == (before, production), line
    for line in lines:
        assert not re.search("blog|staging", read_output(line)), line
        assert observe("web") == before, line
    assert run(blog, lb, "forget shop").error_code is ErrorCode.SERVICE_IN_USE
    assert get(lb, "/", "blog.test").body == b"blog"


def test_only_clones_share_the_name_of_a_directory(tmp_path: Path, lb: LoadBalancer) -> None:
    first = write_repository(tmp_path / "one/app", "web", "first")
    assert_succeeds(run(first, lb, "up"))
    for message in ("second", "third", "fourth"):
        git(first, "commit", "--allow-empty", "-m", message)
    git(tmp_path, "clone", "--depth=1", first.as_uri(), "ci/app")
    assert_succeeds(run(tmp_path / "ci/app", lb, "up"))
    assert_succeeds(run(first, lb, "down"))
    lb.kill()
    lb.start()
    other = write_repository(tmp_path / "two/app", "web", "other")
    refused = run(other, lb, "up")
    assert refused.error_code is ErrorCode.SERVICE_IN_USE
    (line,) = re.findall(r'name = ".*"', refused.stderr)
    (other / "lb.toml").write_text(f"[project]\n{line}\n{(other / 'lb.toml').read_text()}")
    assert_succeeds(run(other, lb, "up"))


def test_a_repository_does_not_replace_a_project_outside_git() -> None:
    untracked = ProjectOrigin(file="lb.toml", checkout="a", repository=[], commits=[], hosts=[])
    assert not is_related({**untracked, "checkout": "b", "repository": ["root"]}, untracked)
    assert is_related({**untracked, "repository": ["root"]}, untracked)


def test_other_files_and_names_of_one_directory(tmp_path: Path, lb: LoadBalancer) -> None:
    site = write_repository(tmp_path / "workspace", "site", "site")
    (site / "staging.toml").write_text('[service.trial]\nhost = "trial.test"\nstatic = "."')
    for line in ("up -p shop", "up -p shop --config staging.toml", "up -p shop"):
        assert "loadbalancer down" not in assert_succeeds(run(site, lb, line))
    rows = json.loads(run(site, lb, "status --json").stdout)["status"]["services"]
    assert [row["service"] for row in rows] == ["site"]


def test_token_goes_only_to_an_accepted_server(tmp_path: Path, lb: LoadBalancer) -> None:
    (tmp_path / "lb.toml").write_text(f'[project]\nserver = "{url_of(lb)}"')
    token = lb.admin_headers["Authorization"].removeprefix("Bearer ")
    env = {"LB_ADMIN_TOKEN": token, "XDG_STATE_HOME": str(tmp_path / "state")}
    with chdir(tmp_path):
        for command in ("services", "up", "status", "hot-restart"):
            assert loadbalancer(command, env=env).error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert_succeeds(loadbalancer("services", "--url", url_of(lb), env=env))
        assert_succeeds(loadbalancer("services", env=env))


def test_following_the_hints_deploys_the_application(tmp_path: Path, lb: LoadBalancer) -> None:
    # `init` must learn from the server that the Dockerfile is of no use.
    app = write_files(tmp_path / "app", {"index.html": "mine", "Procfile": WEB, "Dockerfile": "FROM a"})
    file = app / "lb.toml"
    assert_mentions(run(app, lb, "up").stderr, "loadbalancer init")
    assert_succeeds(run(app, lb, "init --host shop.test"))
    assert_succeeds(run(app, lb, "status"))
    assert_mentions(run(app, lb, "rollback").stderr, "loadbalancer up")
    assert_succeeds(run(app, lb, "up"))
    assert get(lb, "/").body == b"mine"
    assert_mentions(run(app, lb, "deploy --bake 0").stderr, "loadbalancer up")

    table = 'backend = "process"\n[service.app]\nfolder = "."\n'
    file.write_text(f'{table}port = 3001\ndomain = "shop.test"\nhealthcheck = "/"\nreplicas = "two"')
    assert_mentions(run(app, lb, "up").stderr, "replica-port", "host", "heartbeat-path", "'two'", "lb.toml")
    file.write_text(f'{table}replica-port = 3001\nhost = "shop.test"\nheartbeat-path = "/"')
    assert_succeeds(run(app, lb, "up --dry-run"))

    (app / "lb.staging.toml").write_text('[service.app]\nhost = "staging.test"')
    for line in ("up -f lb.staging.toml", "run -d staging true"):
        assert_mentions(run(app, lb, line).stderr, "--destination staging")
    assert_succeeds(run(app, lb, "up --dry-run --destination staging"))

    (app / "Procfile").unlink()
    assert run(app, lb, "up").error_code is ErrorCode.MISSING_OPTION
    file.write_text(f'{table}command = "true"')
    assert_succeeds(run(app, lb, "up --dry-run"))
