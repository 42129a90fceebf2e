"""An error or a notice about a pasted line names its true cause."""

import tomllib

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.values.command_line import SPECIAL_SPACE_PROBLEM, format_program_hint

TABLES = {
    "cron.nightly": '[cron.nightly]\nschedule = "0 3 * * *"\ncommand = "true"\n',
    "process.mail": '[process.mail]\ncommand = "true"\n',
}


def load(text, **flags):
    return load_configuration(flags, None, {}, table=tomllib.loads(text))


@pytest.mark.parametrize("name", TABLES)
def test_listen_address_is_not_taken_for_a_route(name):
    with pytest.raises(SettingsError, match=f"^{name} in the file: .*web = true.*web = false"):
        load(TABLES[name], host="127.0.0.1")

    assert load("web = true\n" + TABLES[name], host="127.0.0.1").settings.web
    assert not load("web = false\n" + TABLES[name], host="127.0.0.1").settings.web
    assert not load(TABLES[name]).settings.web


@pytest.mark.parametrize("name", TABLES)
def test_host_without_a_web_process_names_the_procfile(name):
    service = '[service.shop]\nhost = "shop.test"\n'
    table = TABLES[name].replace("[", "[service.shop.")
    line = 'procfile = "Procfile"'

    with pytest.raises(SettingsError, match=line):
        load(service + table)
    assert load(f"{service}{line}\n{table}").services[-1].settings.web


@pytest.mark.parametrize("name", TABLES)
@pytest.mark.parametrize("line", ['persist = ["data/"]', 'procfile = "Procfile"', "max-replicas = 2"])
def test_key_of_the_service_below_a_table_is_told_to_move(name, line):
    with pytest.raises(SettingsError, match="move it to the service") as error:
        load(TABLES[name] + line)
    assert error.value.code is ErrorCode.MISPLACED_OPTION


def test_worker_without_a_command_names_the_procfile():
    service, table = "[service.shop]\n", "[service.shop.process.mail]\nreplicas = 2\n"
    line = 'procfile = "Procfile"'

    with pytest.raises(SettingsError, match=line):
        load(service + table)
    assert load(f"{service}{line}\n{table}").services[-1].settings.web


def test_image_is_not_advised_to_take_its_web_process_from_a_procfile():
    with pytest.raises(SettingsError, match=r"command.*is missing") as caught:
        load('[service.shop]\nimage = "shop"\n[service.shop.process.mail]\nreplicas = 2\n', backend="docker")
    assert "procfile" not in str(caught.value)


@pytest.mark.parametrize(
    ("command", "has_notice"),
    [
        ("python3\u00a0app.py", True),
        ("python3 app.py\u2009--quiet", True),
        ("sh -c 'make && python3\u00a0app.py'", True),
        ("python3 app.py --title 'A\u00a0B'", False),
        ("python3\tapp.py \n --quiet", False),
    ],
)
def test_special_space_in_a_command_gets_a_notice(command, has_notice):
    notices = load_configuration({"command": command}, None, {}).notices
    assert (SPECIAL_SPACE_PROBLEM in str(notices)) is has_notice


def test_missing_program_with_a_special_space_is_explained():
    assert SPECIAL_SPACE_PROBLEM in format_program_hint("python3\u00a0app.py")
    assert "assignment" in format_program_hint("TITLE=A\u00a0B")
    assert "leave it out" in format_program_hint("exec")
    assert "sh -c" in format_program_hint("source")
    assert not format_program_hint("python3")
