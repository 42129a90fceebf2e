"""Every key of a service says what a rollback does to it."""

import pytest

from loadbalancer.config.access_controls import ACCESS_CONTROLS
from loadbalancer.config.key_kinds import REQUEST_OPTIONS, UNVERSIONED_OPTIONS, KeyKind, get_kind
from loadbalancer.config.options.service_options import ServiceOptions


@pytest.mark.parametrize("name", ServiceOptions.model_fields)
def test_every_key_has_a_kind(name: str) -> None:
    assert get_kind(name) in KeyKind


def test_no_key_has_two_kinds() -> None:
    assert REQUEST_OPTIONS.isdisjoint(UNVERSIONED_OPTIONS)


def test_access_controls_are_part_of_the_version() -> None:
    assert ACCESS_CONTROLS.keys() <= REQUEST_OPTIONS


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
