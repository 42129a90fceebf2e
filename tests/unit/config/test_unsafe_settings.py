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
MOVE = "move that line up"


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(write_files(tmp_path, {".env": "volume=11\n", "Dockerfile": "FROM scratch\n"}))


def apply(text):
    load_configuration({"backend": "docker"}, None, {}, table=tomllib.loads(text)).reject_warnings()


def up(text):
    Path("lb.toml").write_text(text)
    tables, _ = read_services(read_project(Path("lb.toml"), ""), ())
    request = ProjectRequest.model_validate({"services": {one.name: one.to_request() for one in tables}})
    list(load_project(request, Settings.model_validate({"backend": "docker"})))


def assert_refused(command, text, *words):
    with pytest.raises((BadRequestError, CommandError)) as raised:
        command(text)
    assert_mentions(str(raised.value), *words)


@pytest.mark.parametrize("command", [apply, up])
@pytest.mark.parametrize("line", [VOLUME, 'persist = ["db.sqlite3"]\n', 'renamed-from = "store"\n'])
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
def test_key_for_data_below_another_table_is_refused(command, header, line):
    assert_refused(command, f"{SHOP}{header}\n{line}", line.split()[0], MOVE)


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
        ('label.volume = "11"', "com.example.NAME", 'label."com.example.volume" = "11"'),
        ('response-header.volume = "11"', "capitalize", 'response-header.Volume = "11"'),
        (f'{VOLUME}static = "media"', "absolute path", f'{VOLUME}static = "/srv/media"'),
        (f'{VOLUME}static = "/app/media"', "serve-uploads", VOLUME),
    ],
)
def test_advice_leads_to_a_file_that_is_accepted(command, wrong, advice, corrected):
    assert_refused(command, SHOP + wrong, advice)
    command(SHOP + corrected)


def test_the_volumes_of_a_container_template_count():
    template = f'{{ image = "shop", image_id = "sha256:{"0" * 64}", volumes = ["uploads:/app/media"] }}'
    assert_refused(apply, f'[service.shop]\ncontainer-template = {template}\nstatic = "media"', "uploads")


def test_key_for_data_at_the_top_level_needs_a_program_there():
    assert_refused(apply, VOLUME + SHOP, "volume", "[service.NAME]")

    apply(VOLUME)
    apply(f'{VOLUME}image = "blog"\n{SHOP}')
    apply(f'{VOLUME}env.SERVICE = "bookings"\n{SHOP}')
