"""`RawOptions` reads a table as the models do, but rejects nothing."""

import pytest

from loadbalancer.config.options.routes import ROUTE_FIELDS
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.settings import Settings, is_repeatable

NAMES = [name for name in vars(RawOptions) if not name.startswith("_")]


def test_every_attribute_is_an_option_of_its_kind():
    fields = Settings.model_fields | ROUTE_FIELDS
    assert set(NAMES) - fields.keys() == {"build"}  # Only the client knows that key.

    unset = {name: getattr(RawOptions({}), name) for name in NAMES}
    assert all(is_repeatable(fields[name]) for name, value in unset.items() if value == [])
    assert all(fields[name].default is False for name, value in unset.items() if value is False)


@pytest.mark.parametrize("value", ["uploads/", " uploads/\n\n data/ ", ["my files/", "data/"], "", []])
def test_repeatable_option_has_the_values_that_the_server_reads(value):
    table = {"disposable": value}
    assert RawOptions(table).disposable == list(Settings.model_validate(table).disposable)


def test_invalid_values_are_left_for_the_server_to_reject():
    options = RawOptions({"host": 5, "replicas": "many"})
    assert (options.host, options.replicas) == ([5], "many")


def test_zero_differs_from_an_unset_option():
    options = RawOptions({"http-port": 0}, separator="-")
    assert (options.http_port, options.port) == (0, None)


@pytest.mark.parametrize("value", [None, False, 0, {}])
def test_empty_value_gives_a_repeatable_option_no_item(value):
    assert RawOptions({"tls_cert": value}).tls_cert == []


def test_edits_reach_the_table():
    table = {"env_file": ".env"}
    options = RawOptions(table)

    options.env = ["A=1"]
    del options.env_file, options.folder
    assert table == {"env": ["A=1"]}
