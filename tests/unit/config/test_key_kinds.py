"""Every key of a service says what a rollback does to it."""

import pytest

from loadbalancer.config.access_controls import ACCESS_CONTROLS
from loadbalancer.config.options.data import DataOptions
from loadbalancer.config.options.operation import OperationOptions
from loadbalancer.config.options.program import ProgramOptions
from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.settings import VERSION_OPTIONS
from tools.key_kinds import KeyKind, get_kind


def test_every_key_belongs_to_one_group() -> None:
    groups = (ProgramOptions, RequestOptions, OperationOptions, DataOptions)
    assert sorted(name for group in groups for name in group.model_fields) == sorted(
        ServiceOptions.model_fields
    )


def test_a_version_stores_every_option_of_the_program() -> None:
    assert ProgramOptions.model_fields.keys() - VERSION_OPTIONS.keys() == {
        "env_file"
    }  # It is read into `env`.


def test_access_controls_are_part_of_the_version() -> None:
    assert ACCESS_CONTROLS.keys() <= RequestOptions.model_fields.keys()


@pytest.mark.parametrize(
    ("kind", "names"),
    [
        (KeyKind.VERSION, ["code", "command", "env", "env_file", "compress", "policy", "response_timeout"]),
        (
            KeyKind.OPERATION,
            ["replicas", "min_replicas", "keep_versions", "log_size", "start_timeout", "bake"],
        ),
        (KeyKind.DATA, ["persist"]),
    ],
)
def test_documented_examples(kind: KeyKind, names: list[str]) -> None:
    assert {get_kind(name) for name in names} == {kind}
