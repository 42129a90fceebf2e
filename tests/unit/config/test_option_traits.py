"""Each declaration has the traits that the rest of the program relies on."""

import re
from typing import Annotated

import pytest
from pydantic import BaseModel

from loadbalancer.config.options.access_rules import AccessControl, Exemption, NotAccessControl
from loadbalancer.config.options.middleware import MiddlewareOptions
from loadbalancer.config.options.replica import ReplicaOptions
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.settings import DEPENDENT_OPTIONS, PATH_OPTIONS, VERSION_OPTIONS, Settings
from loadbalancer.config.values.traits import HoldsCommand, Versioned, collect_traits, find_trait
from loadbalancer.config.values.types import StrictCommandLine
from loadbalancer.config.version_options import VersionOptions
from tools.compose_variables import COMPOSE_FILE, add_missing_variables


@pytest.mark.parametrize("name", MiddlewareOptions.model_fields)
def test_middleware_option_says_whether_it_is_an_access_control(name: str) -> None:
    field = MiddlewareOptions.model_fields[name]
    assert (find_trait(field, AccessControl) is None) != (find_trait(field, NotAccessControl) is None), (
        f"give {name} one trait of config/access_rules.py: an AccessControl, or NotAccessControl"
    )


@pytest.mark.parametrize("name", [*ReplicaOptions.model_fields, *VersionOptions.model_fields])
def test_replica_option_reaches_the_version(name: str) -> None:
    target = PATH_OPTIONS[name].read_into if name in PATH_OPTIONS else ""
    assert (target or name) in VERSION_OPTIONS, f"give {name} the trait Versioned"


def test_traits_name_existing_fields() -> None:
    assert {trait.field for trait in VERSION_OPTIONS.values()} <= {*ServiceSpec.model_fields}
    named = {trait.name for trait in DEPENDENT_OPTIONS.values()}
    named |= {trait.read_into for trait in PATH_OPTIONS.values() if trait.read_into}
    named |= {name for trait in collect_traits(Settings, Exemption).values() for name in trait.controls}
    assert named <= {*Settings.model_fields}


def test_traits_are_found_on_the_field_and_in_its_type() -> None:
    class Options(BaseModel):
        plain: str
        direct: Annotated[StrictCommandLine, Versioned("other")]
        optional: StrictCommandLine | None

    assert [*collect_traits(Options, HoldsCommand)] == ["direct", "optional"]
    assert collect_traits(Options, Versioned) == {"direct": Versioned("other")}


def test_compose_variables_are_generated_from_the_declarations() -> None:
    text = COMPOSE_FILE.read_text(encoding="utf-8")
    assert add_missing_variables(text) == text, "run python -m tools.compose_variables"
    without = re.sub(r" +LB_(ALLOW|CPUS):.*\n", "", text)
    assert without != text
    assert sorted(add_missing_variables(without).splitlines()) == sorted(text.splitlines())
