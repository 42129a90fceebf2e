"""`--response-header`, and its former name `--answer-header`."""

import tomllib
from typing import Any

import click
import pytest

from loadbalancer.api.advice import format_keys
from loadbalancer.cli.commands.serve_options import ServeOptionsCommand
from loadbalancer.config.diff import diff_part
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration, load_settings
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.settings import FLAG_OPTIONS, strip_option_variables, to_option_name

both_names = pytest.mark.parametrize("name", ["response-header", "answer-header"])


def read_stored_options(text: str, environ: dict[str, str]) -> dict[str, Any]:
    return (
        load_configuration({}, None, environ, table=tomllib.loads(text))
        .services[-1]
        .settings.dump_middleware_options()
    )


@both_names
def test_every_source_accepts_the_name_and_the_stored_key_stays(name: str) -> None:
    variable, stored = name.replace("-", "_").upper(), {"answer_header": ("A: 1",)}
    assert read_stored_options(f'{name} = "A: 1"', {}) == stored
    assert read_stored_options(f'[service.shop]\n{name} = "A: 1"', {}) == stored
    assert read_stored_options("", {f"LB_{variable}": "A: 1"}) == stored
    assert read_stored_options("[service.shop]", {f"LB_SERVICE_SHOP_{variable}": "A: 1"}) == stored
    assert strip_option_variables({f"LB_{variable}": "A: 1"}) == {}


def test_both_flags_add_to_one_list() -> None:
    command = ServeOptionsCommand("serve")
    context = click.Context(command)
    command.parse_args(context, ["--response-header", "A: 1", "--answer-header", "B: 2"])
    assert context.params["answer_header"] == ("A: 1", "B: 2")


@pytest.mark.parametrize("prefix", ["LB_", "LB_SERVICE_SHOP_"])
def test_the_new_variable_takes_precedence_unless_it_is_empty(prefix: str) -> None:
    for new, expected in (("A: 1", "A: 1"), ("", "B: 2")):
        environ = {f"{prefix}RESPONSE_HEADER": new, f"{prefix}ANSWER_HEADER": "B: 2"}
        for ordered in (environ, dict(reversed(environ.items()))):
            assert read_stored_options("", ordered) == {"answer_header": (expected,)}


def test_a_table_with_both_names_is_rejected() -> None:
    with pytest.raises(SettingsError, match=r"response-header.*answer-header"):
        read_stored_options('response-header = "A: 1"\nanswer-header = "B: 2"', {})


@pytest.mark.parametrize("variable", ["LB_RESPONSE_HEADER", "LB_ANSWER_HEADER"])
def test_an_error_names_the_variable_that_is_set(variable: str) -> None:
    with pytest.raises(SettingsError, match=variable):
        load_settings({}, None, {variable: "no colon"})


def test_plan_names_every_option_as_its_flag_does() -> None:
    for field in FLAG_OPTIONS.keys() & ServiceOptions.model_fields:
        options = ServiceOptions.select()
        (key,) = diff_part(options, options.model_copy(update={field: "1"}))
        assert format_keys([key]) == to_option_name(field).removeprefix("--")
