"""The settings for which `apply` and `up` refuse a file, and the ways to say what they seem to say."""

import tomllib
from pathlib import Path

import pytest

from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.settings import Settings
from loadbalancer.errors import BadRequestError
from tests.support.assertions import assert_mentions
from tests.support.folders import write_files

SHOP = '[service.shop]\nimage = "shop"\nhost = "shop.test"\n'
WORKER = '[service.shop.process.worker]\ncommand = "work"\n'
VOLUME = 'volume = "uploads:/app/media"\n'
OFFICE = 'allow = "10.0.0.0/8"\n'
AUTH = 'forward-auth = "http://a/verify"\n'
MOVE = "move that line up"


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(write_files(tmp_path, {".env": "volume=11\n", "Dockerfile": "FROM scratch\n"}))


def apply(text):
    load_configuration({"backend": "docker"}, None, {}, table=tomllib.loads(text)).reject_warnings()


def up(text):
    Path("lb.toml").write_text(text)
    tables, _ = read_services(read_project(Path("lb.toml"), ""), ())
    request = ProjectRequest.model_validate(
        {"services": {table.name: table.to_request() for table in tables}}
    )
    list(load_project(request, Settings.model_validate({"backend": "docker"})))


def assert_refused(command, text, *words):
    with pytest.raises((BadRequestError, CommandError)) as raised:
        command(text)
    assert_mentions(str(raised.value), *words)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("command", [apply, up])
@pytest.mark.parametrize(
    "line", [VOLUME, 'persist = ["db.sqlite3"]', 'basic-auth = "ann:hunter2"', 'allow = ["10.0.0.0/8"]']
)
@pytest.mark.parametrize(
    "header",
    [
        "[service.shop.env]",
        "[service.shop.label]",
        "[service.shop.request-header]",
        "[service.shop.response-header]",
        "[service.shop.static]",
        f"{WORKER}[service.shop.process.worker.env]",
        '[service.shop.route."/a".response-header]',
    ],
)
def test_key_below_another_table_is_refused(command, header, line):
    assert_refused(command, f"{SHOP}{header}\n{line}", line.split()[0], MOVE)


@pytest.mark.parametrize("command", [apply, up])
@pytest.mark.parametrize("header", ["", WORKER])
@pytest.mark.parametrize(
    "variable",
    ["SECRET_KEY=${KEY}", "DB_PASSWORD=$PW", "API_TOKEN=$(cat token)", "DEBUG=${DEBUG:-hunter2}"],
)
def test_a_reference_in_place_of_a_value_is_refused(command, header, variable):
    name, _, value = variable.partition("=")
    assert_refused(command, f"{SHOP}{header}env = ['{variable}']", f'env = ["{name}"]')

    Path(".env").write_text(f"{name}='{value}'\n")
    command(f'{SHOP}{header}env-file = ".env"')


@pytest.mark.parametrize("command", [apply, up])
def test_a_command_in_place_of_a_secret_is_refused_in_an_env_file_too(command):
    Path(".env").write_text("SECRET_KEY=$(pass show hunter2)\n")
    assert_refused(command, f'{SHOP}env-file = ".env"', "SECRET_KEY", "single quotes")

    Path(".env").write_text("OWNER=$(id -u)\n")
    command(f'{SHOP}env-file = ".env"')


@pytest.mark.parametrize("command", [apply, up])
@pytest.mark.parametrize("variable", ["SERVER_PORT=${PORT}", "DB_PASSWORD=a-$WORD", "KEY_FORMAT=${name}"])
def test_a_reference_that_the_program_may_expand_is_accepted(command, variable):
    command(f"{SHOP}env = ['{variable}']\nlabel = ['my.TOKEN=${{TOKEN}}']")


@pytest.mark.parametrize("table", ["build", "build.args", "folder"])
def test_up_checks_the_tables_that_it_does_not_send(table):
    assert_refused(up, f"[service.shop.{table}]\n{VOLUME}", "volume", MOVE)


@pytest.mark.parametrize("command", [apply, up])
@pytest.mark.parametrize(
    ("wrong", "advice", "corrected"),
    [
        ('env.volume = "11"', "env-file", 'env-file = ".env"'),
        ('env.volume = "12"\nenv-file = ".env"', "env-file", 'env.VOLUME = "12"\nenv-file = ".env"'),
        (f'{WORKER}env.volume = "11"', "env-file", f'{WORKER}env-file = ".env"'),
        (f'{WORKER}env.volume = "12"\nenv-file = ".env"', "env-file", f'env-file = ".env"\n{WORKER}'),
        ('env.LB_BASIC_AUTH = "hunter2"', "set basic-auth", 'env-file = ".env"'),
        ('response-header.admin-token = "hunter2"', "top level", ""),
        ('response-header.private = "1"', "capitalize", 'response-header.Private = "1"'),
        ('private = "/*"', "allow", 'allow = "10.0.0.0/8"'),
        ('private = "/:lang"', "allow", 'allow = "10.0.0.0/8"'),
        ('private = "/.*"', '"/**/.*"', 'private = "/**/.*"'),
        ('private = "/.ht"', '"/.ht*"', 'private = "/.ht*"'),
        ('private = "/.ht"', '"/.ht/**"', 'private = "/.ht/**"'),
        ('private = "/files/*rest"', '"/files/*"', 'private = "/files/*"'),
        ('private = "/a/**,/b/**"', '["/a/**", "/b/**"]', 'private = ["/a/**", "/b/**"]'),
        ('private = "/$ADMIN"', "placeholder", 'private = "/admin"'),
        (f'{OFFICE}path = "/a,/b"', '["/a", "/b"]', f'{OFFICE}path = ["/a", "/b"]'),
        (f'route."/:lang/admin".{OFFICE}', "whole service", OFFICE),
        ('forward-auth = "http://a/?key=hunter2&to=$uri"', "percent", 'forward-auth = "http://a/?to=%24uri"'),
        ('forward-auth = "http://a/verify;"', "single URL", AUTH),
        (f'{AUTH}forward-auth-header = "X-Auth-.*"', "X-Auth-*", f'{AUTH}forward-auth-header = "X-Auth-*"'),
        (f'{AUTH}forward-auth-header = "true"', "remove the key", AUTH),
        ('request-header = "X-Auth-*:"', "plain name", 'request-header = "X-Auth-User:"'),
        ('request-header = "-X-User:"', '"X-User:"', 'request-header = "X-User:"'),
        ('label.volume = "11"', "com.example.NAME", 'label."com.example.volume" = "11"'),
        ('response-header.volume = "11"', "capitalize", 'response-header.Volume = "11"'),
        (f'{VOLUME}static = "media"', "absolute path", f'{VOLUME}static = "/srv/media"'),
        (f'{VOLUME}static = "/app/media"', "serve-uploads", VOLUME),
    ],
)
def test_advice_leads_to_a_file_that_is_accepted(command, wrong, advice, corrected):
    assert_refused(command, SHOP + wrong, advice)
    command(SHOP + corrected)


@pytest.mark.parametrize(
    ("label", "key"),
    [
        ("traefik.http.middlewares.office.ipWhiteList.sourceRange=10.0.0.0/8", "allow"),
        ("traefik.http.middlewares.login.basicauth.users=a:hunter2", "basic-auth"),
        ("traefik.frontend.auth.basic=a:hunter2", "basic-auth"),
        ("caddy.basicauth.bob: hunter2", "basic-auth"),
        ("caddy.basicauth.bob hunter2", "basic-auth"),
        ("caddy_0.forward_auth=auth:9091", "forward-auth"),
        ("caddy.route.1_forward_auth=auth:9091", "forward-auth"),
    ],
)
def test_control_for_another_proxy_needs_one_of_ours(label, key):
    assert_refused(up, f'{SHOP}label = "{label}"', f"set {key}")
    up(f'{SHOP}label = "{label}"\nroute."/admin".{OFFICE}')


def test_the_volumes_of_a_container_template_count():
    template = f'{{ image = "shop", image_id = "sha256:{"0" * 64}", volumes = ["uploads:/app/media"] }}'
    assert_refused(apply, f'[service.shop]\ncontainer-template = {template}\nstatic = "media"', "uploads")


def test_key_for_data_at_the_top_level_needs_a_program_there():
    assert_refused(apply, VOLUME + SHOP, "volume", "[service.NAME]")

    apply(VOLUME)
    apply(f'{VOLUME}image = "blog"\n{SHOP}')
    apply(f'{VOLUME}env.SERVICE = "bookings"\n{SHOP}')


@pytest.mark.parametrize("command", [apply, up])
@pytest.mark.parametrize("lines", [OFFICE, AUTH, 'private = "/a"', f'[service.db.route."/a"]\n{OFFICE}'])
def test_control_of_a_service_without_requests_is_refused(command, lines):
    database = '[service.db]\nimage = "db"\nprocess.server.command = "serve"\n'
    command(SHOP + OFFICE + WORKER + database)
    assert_refused(command, SHOP + database + lines, "[service.db]", "protects nothing")
