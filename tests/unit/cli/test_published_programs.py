"""`static` never serves the code of a program."""

import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest

from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.settings import Settings
from loadbalancer.errors import BadRequestError
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.plan.checks.access import check_rollback
from tests.support.folders import write_files

PROGRAM = 'folder = "backend"\ncommand = "true"'
PAGES = 'static = "public"'


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path, monkeypatch):
    files = dict.fromkeys(("public/index.html", "backend/app.py", ".hidden/app.py", "Dockerfile"), "")
    monkeypatch.chdir(write_files(tmp_path, files))


def up(text, backend):
    Path("lb.toml").write_text(text)
    tables, _ = read_services(read_project(Path("lb.toml")), ["shop"])
    request = ProjectRequest.model_validate(
        {"services": {table.name: table.to_request() for table in tables}}
    )
    list(load_project(request, Settings.model_validate({"backend": backend})))


def apply(text, backend):
    load_configuration({"backend": backend}, None, {}, table=tomllib.loads(text)).reject_warnings()


@pytest.mark.parametrize(
    ("commands", "site", "api", "is_published"),
    [
        ((up, apply), 'static = "."', PROGRAM, True),
        ((up,), 'static = "."', 'folder = { path = "backend" }', True),
        ((up,), 'static = "."', 'build = { context = "backend" }', True),
        ((up, apply), PAGES, 'folder = "."\ncommand = "true"', False),
        ((up, apply), 'static = "."', 'folder = "backend"\nstatic = "."', False),
        ((up,), 'static = "."', 'folder = ".hidden"\ncommand = "true"', False),
        ((up,), 'static = "."\nfolder = { exclude = "/backend" }', PROGRAM, False),
        ((up, apply), 'static = "."\nfolder = "."\ncommand = "true"', PAGES, True),
        ((apply,), f'static = "../backend"\n{PROGRAM}', PAGES, True),
        ((up,), 'static = "."\nbuild = "."', PAGES, True),
        ((up,), 'static = "."\nbuild = "."\nreplicas = 0', PAGES, False),
        ((up, apply), 'static = "."\nimage = "shop"', 'image = "api"', True),
        ((up, apply), 'static = "/srv"\nimage = "shop"', 'image = "api"', False),
    ],
)
def test_a_static_directory_with_a_program_is_refused(commands, site, api, is_published):
    text = f'[service.shop]\n{site}\n[service.api]\nhost = "api.test"\n{api}\n'
    backend = "docker" if "build" in site or "image" in site else "process"

    for command in commands:
        if is_published:
            with pytest.raises((CommandError, BadRequestError), match=f"download the code.*{PAGES}") as error:
                command(text, backend)
            assert "code of the service shop" not in str(error.value)
        else:
            command(text, backend)


def test_deploy_adds_no_program_to_a_static_directory():
    request = DeploymentRequest(command="true")
    request.to_version_request(ServiceSpec(static=(("", "public"),)))
    with pytest.raises(BadRequestError, match="download the code"):
        request.to_version_request(ServiceSpec(static=(("", "."),)))


@pytest.mark.parametrize(
    ("running", "target", "has_web", "costs"),
    [
        ("public", ".", True, ["access"]),
        (".", ".", True, []),
        ("public", ".", False, []),
        (".", "a", True, []),
    ],
)
def test_a_rollback_needs_consent_to_publish_the_program_again(running, target, has_web, costs):
    old, new = (
        ServiceVersion(number=1, spec=ServiceSpec(static=(("", path),), has_web=has_web))
        for path in (running, target)
    )
    assert [finding.cost for finding in check_rollback(Mock(running=old, target=new))] == costs
