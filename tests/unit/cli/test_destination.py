"""A destination shares with production only what its own file declares.

The checks read nothing but the two files, so they hold whichever of the two deploys first.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.destination import check_destination, get_inheritance, list_plain_variables
from loadbalancer.cli.project.file import read_tables
from loadbalancer.cli.project.lookup import Project, read_project
from loadbalancer.config.loader.service_tables import ROUTE_FIELDS, SERVICE_FIELDS
from loadbalancer.config.settings import SECRET_OPTIONS, Settings
from loadbalancer.config.values.traits import Inheritance, NamesSecrets, collect_traits
from tests.support.assertions import assert_mentions, expect_error
from tests.support.folders import write_files

KEYS = sorted(SERVICE_FIELDS | ROUTE_FIELDS.keys())

OWN_ON_ANY_SERVER = {
    *("host", "redirect_host", "env", "env_file", "basic_auth", "basic_auth_file", "request_header"),
    *("upstream", "upstream_host", "container_template"),
}
OWN_ON_THE_SAME_SERVER = {"volume", "network", "swarm_secret", "swarm_config"}
NEVER_INHERITED = {"public", "shared_volume", "renamed_from"}

OTHER_SERVER = 'project.server = "ssh://staging.test"\n'


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(production: str, staging: str = "", *, preamble: str = "") -> Project:
    files = {
        "lb.toml": f"[service.app]\n{production}",
        "lb.staging.toml": f"{preamble}[service.app]\n{staging}",
    }
    write_files(Path.cwd(), files)
    return read_project(Path("lb.toml"), "staging")


def warn(project: Project) -> str:
    """Return what a deployed service is told. A new service is refused for the same reasons."""
    return "\n".join(check_destination(project, {"app-staging": True}))


def assign(key: str, owner: str) -> str:
    """Return a line that sets a key to a value in which its owner can be found."""
    values: dict[str, Any] = {"env": [f"TOKEN={owner}"], "volume": f"{owner}:/data"}
    return f"{key.replace('_', '-')} = {json.dumps(values.get(key, owner))}\n"


@pytest.mark.parametrize(
    ("preamble", "required"),
    [("", OWN_ON_ANY_SERVER | OWN_ON_THE_SAME_SERVER), (OTHER_SERVER, OWN_ON_ANY_SERVER)],
)
def test_file_with_every_key_shares_only_what_is_declared(preamble: str, required: set[str]) -> None:
    production = "".join(assign(key, "production") for key in KEYS)

    def read_without(missing: str) -> Project:
        staging = "".join(assign(key, "staging") for key in required if key != missing)
        return read(production, staging, preamble=preamble)

    for key in required:
        with pytest.raises(CommandError) as raised:
            check_destination(read_without(key), {"app-staging": False})
        assert_mentions(raised.value.message, key.replace("_", "-"), "lb.staging.toml")

    project = read_without("")
    assert not check_destination(project, {"app-staging": False})
    options = read_tables(project)["app-staging"].options
    inherited = {key for key, value in options.items() if "production" in str(value)}
    assert inherited == set(KEYS) - required - NEVER_INHERITED


def test_no_key_with_a_secret_is_simply_inherited() -> None:
    secrets = {*SECRET_OPTIONS, *collect_traits(Settings, NamesSecrets)} & SERVICE_FIELDS
    assert not [key for key in secrets if get_inheritance(key) is Inheritance.ALWAYS]


@pytest.mark.parametrize("spelling", ["env-file", "env_file"])
def test_repeating_a_key_shares_it(spelling: str) -> None:
    with expect_error(CommandError, ErrorCode.MISSING_OPTION, "env-file", "[service.app]"):
        check_destination(read('env-file = ".env"'), {"app-staging": False})
    assert_mentions(warn(read('env-file = ".env"')), "env-file (.env)")
    assert not warn(read('env-file = ".env"', f'{spelling} = ".env"'))


def test_service_that_is_not_deployed_now_is_not_checked() -> None:
    assert not check_destination(read('env-file = ".env"'), {"other-staging": False})


@pytest.mark.parametrize(
    ("production", "name", "staging"),
    [
        ('env = ["FROM_SHELL"]', "FROM_SHELL", 'env = ["FROM_SHELL"]'),
        ('env.STRIPE_KEY = "s3cret"', "STRIPE_KEY", 'env.STRIPE_KEY = "test"'),
        ('env.DATABASE = "pg://u:s3cret@h/d"', "DATABASE", 'env.DATABASE = "pg://other/d"'),
        ('env.APP_KEYS = "s3cret"', "APP_KEYS", 'env.APP_KEYS = "test"'),
        ('env.MONGO = "s3cret:27017"', "MONGO", 'env.MONGO = "other:27017"'),
        ('env.DB = "Server=a;Password=s3cret"', "DB", 'env.DB = "Server=b"'),
        ('env.FILE = "/srv/s3cret.db"', "FILE", "env = []"),
        ('env.SITE = "s3cret.example.com"', "SITE", 'env.SITE = "staging.example.com"'),
        ('build.args.API_URL = "s3cret"', "build.args.API_URL", 'build = "."'),
        ('process.worker.env.TOKEN = "s3cret"', "process.worker", 'process.worker.env.TOKEN = ""'),
        ('process.worker.env-file = ".env"', "process.worker", 'process.worker.env-file = ".env.staging"'),
    ],
)
def test_variable_with_a_secret_or_an_address_is_named(production: str, name: str, staging: str) -> None:
    warning = warn(read(production, 'env.OTHER = "1"' if production.startswith("env.") else ""))
    assert_mentions(warning, name)
    assert "s3cret" not in warning

    assert not warn(read(production, staging))


def test_plain_variables_are_inherited_and_listed() -> None:
    project = read('env = { LEVEL = "info", HOSTNAME = "0.0.0.0", WORKERS = 2 }', "env.WORKERS = 1")
    assert not warn(project)
    assert list_plain_variables(project, "app-staging") == ["LEVEL", "HOSTNAME"]


@pytest.mark.parametrize("staging", ["", 'volume = ["own:/own", "data:/data"]', 'volume = "data:/data:ro"'])
def test_volume_of_production_needs_a_declaration(staging: str) -> None:
    production = 'volume = "data:/data"\nshared-volume = "data"'
    with expect_error(CommandError, ErrorCode.VOLUME_IN_USE, 'shared-volume = "data"', "lb.staging.toml"):
        check_destination(read(production, staging), {"app-staging": False})
    assert not warn(read(production, f'{staging}\nshared-volume = "data"'))


def test_mount_that_production_only_reads_must_be_repeated() -> None:
    volume = 'volume = "/srv/keys:/keys:ro"'
    assert_mentions(warn(read(volume)), "volume")
    assert not warn(read(volume, volume))
    assert not warn(read('volume = ["/run/app.sock:/app.sock", "/cache"]'))
