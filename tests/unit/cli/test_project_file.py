"""How `up` reads a project's files."""

from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.file import ServiceTable, read_services
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.loader.project_tables import list_option_errors
from tests.support.assertions import assert_mentions, expect_error
from tests.support.folders import write_files


@pytest.fixture(autouse=True)
def _enter_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(files: dict[str, str], destination: str = "") -> ServiceTable:
    write_files(Path.cwd(), files)
    return read_services(read_project(Path("lb.toml"), destination), ())[0][0]


def test_destination_refers_only_to_its_own_services() -> None:
    base = '[service.app]\ndepends-on = "db"\nenv = {URL = "pg://u:p@db/a", A = "1"}\n[service.db]'
    with expect_error(CommandError, ErrorCode.INVALID_OPTION, "URL", "db-test"):
        read({"lb.toml": base, "lb.test.toml": ""}, "test")
    service = read({"lb.test.toml": 'service.app.env.URL = "pg://db-test/a"'}, "test")
    assert service.options == {"depends_on": ["db-test"], "env": ["URL=pg://db-test/a", "A=1"]}


@pytest.mark.parametrize("key", ["shared-volume", "shared_volume"])
def test_destination_shares_a_volume_only_if_its_own_file_says_so(key: str) -> None:
    production = f'[service.app]\nimage = "app"\nvolume = "data:/data"\n{key} = "data"'
    assert "shared_volume" in read({"lb.toml": production}).options

    assert "shared_volume" not in read({"lb.test.toml": ""}, "test").options
    assert "shared_volume" in read({"lb.test.toml": f'service.app.{key} = "data"'}, "test").options


def test_unexpanded_references_cause_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEY", "value")
    service = read({"lb.toml": '[service.a]\nenv = {KEY = "a-${KEY}"}'})
    assert_mentions(" ".join(service.notices), 'env = ["KEY"]')
    service = read({"lb.toml": '[service.a]\nenv = ["KEY"]\ncommand = "a $PORT"'})
    assert (service.notices, service.options["env"]) == ([], ["KEY=value"])


def test_error_quotes_no_value_after_a_colon() -> None:
    with pytest.raises(CommandError, match="PASSWORD=VALUE") as raised:
        read({"lb.toml": '[service.a]\nenv = ["PASSWORD:hunter2"]'})
    assert "hunter2" not in raised.value.message


def test_error_names_the_key_of_the_folder_table() -> None:
    with expect_error(CommandError, ErrorCode.INVALID_PARAMETER, "`include`", "absent"):
        read({"lb.toml": '[service.a]\nfolder = { include = "absent" }'})


def test_exposed_port_is_suggested() -> None:
    table = '[service.a]\nbuild = "."\n'
    assert_mentions(read({"lb.toml": table, "Dockerfile": "EXPOSE 8000"}).port_hint, "replica-port = 8000")
    assert not read({"lb.toml": f"{table}replica-port = 8000"}).port_hint


def test_errors_of_paths_and_keys_are_reported_together() -> None:
    with pytest.raises(CommandError) as raised:
        read({"lb.toml": '[service.a]\nbuild = "."\nenv-file = "absent"\ndomain = "a.test"'})
    assert_mentions(raised.value.message, "env-file", "build", "domain")


@pytest.mark.parametrize(
    ("wrong", "hint", "corrected"),
    [
        ("", "[service.shop]", "[service.shop]"),
        ('name = "a"\n[service.shop]', "[project]", '[project]\nname = "a"\n[service.shop]'),
        ('host = "a"\n[service.shop]', "[service.shop]", '[service.shop]\nhost = "a"'),
        ("port = 80\n[service.shop]", "replica-port", "[service.shop]\nreplica-port = 80"),
        ('[service.shop]\nenv = ["UNSET"]', "UNSET=VALUE", '[service.shop]\nenv = ["UNSET=1"]'),
    ],
)
def test_edit_that_up_asks_for_ends_the_error(wrong: str, hint: str, corrected: str) -> None:
    with pytest.raises(CommandError) as raised:
        read({"lb.toml": wrong})
    assert_mentions(raised.value.message, hint)
    assert not [*list_option_errors(read({"lb.toml": corrected}).options, "")]
