"""The upgrade chain completes what earlier releases saved, and leaves a current state as it is."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from unittest import mock

import pytest

from loadbalancer.backends.docker.state.legacy import merge_legacy_state
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.options import FleetOptions
from loadbalancer.platform.state import reconfiguration
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.deployment import DeploymentStage
from loadbalancer.platform.state.desired import DesiredFleet
from loadbalancer.platform.state.reconfiguration import ServiceChangeRequest, request_options
from loadbalancer.platform.state.rollback import RollbackRequest, start_rollback
from loadbalancer.platform.state.service_config import EffectiveConfig, StoredConfig
from loadbalancer.platform.state.upgrade import SavedFleet, upgrade_state
from tests.support.fleet.fakes import make_options

NOW = datetime(2026, 1, 1, tzinfo=UTC)
SPEC = ServiceSpec(image="shop:1", heartbeat_path="/up", upstream_protocol="h2c", start_timeout=8)
SETTINGS = RequestSettings(hosts=("shop",), options={"allow": ["10.0.0.0/8"]})
OPTIONS = replace(make_options(FleetOptions(mock.Mock(), SPEC)), stored=StoredConfig(settings=SETTINGS))
VERSIONS = [{"number": number, "spec": {"image": f"shop:{number}"}} for number in (1, 2)]


def make_request(options: EffectiveConfig) -> ServiceChangeRequest:
    return replace(request_options(options), fingerprint="abc")


def load(text: str, *running_versions: int, options: EffectiveConfig = OPTIONS) -> DesiredFleet:
    found = [
        Instance(ReplicaIdentity(f"shop-{number}", number), ServiceVersion(number=version))
        for number, version in enumerate(running_versions, 1)
    ]

    return upgrade_state(
        SavedFleet.model_validate_json(text), options, NOW, found, configured=make_request(options)
    )


@pytest.mark.parametrize("text", ["{}", '{"members": null}'])
async def test_instances_are_the_members_of_a_state_that_lists_none(text: str) -> None:
    desired = load(text, 3, 2, 3)
    assert [member.version for member in desired.members] == [3, 2, 3]
    assert (desired.current, desired.applied_replicas) == (3, OPTIONS.fleet.size)
    assert {version.spec.heartbeat_path for version in desired.versions} == {"/up"}


async def test_empty_lists_are_not_mistaken_for_an_earlier_format() -> None:
    text = DesiredFleet().serialize()
    assert json.loads(text)["members"] == json.loads(text)["replica_headers"] == []
    assert load(text, 1).members == ()


async def test_state_of_a_downgrade_takes_its_members_from_the_instances() -> None:
    before_downgrade = load("{}", 1).serialize()
    merged = merge_legacy_state("{}", before_downgrade)

    assert len(load(merged, 1, 1).members) == 2
    assert SavedFleet.model_validate_json(merged).applied_replicas == OPTIONS.fleet.size


def test_member_with_an_omitted_version_gets_the_current_one() -> None:
    member = {"hostname": "shop-1", "number": 1, "version": 7}
    desired = load(json.dumps({"format": 2, "members": [member], "versions": VERSIONS, "current": 2}))
    assert [member.version for member in desired.members] == [2]


def test_aborted_change_of_an_earlier_release_stays_aborted() -> None:
    record: dict[str, Any] = {"id": 1, "stage": "rolled-back", "since": NOW.isoformat(), "old": 1, "new": 2}
    record.update(is_config=True, cause="manual", reason="a user asked for it")
    stored = {"format": 2, "members": [], "versions": VERSIONS, "current": 1, "deployments": [record]}
    desired = load(json.dumps(stored))

    assert desired.change is not None
    assert (desired.change.stage, desired.change.fields) == (ChangeStage.ABORTED, ("image",))
    assert not reconfiguration.needs_attempt(desired, make_request(OPTIONS))


def load_with_controls(applied: dict[str, Any], by_version: dict[int, Any]) -> DesiredFleet:
    """Load the state in which release 1.2.0 leaves a service at version 2."""
    stored = {
        "format": 2,
        "members": [],
        "replica_headers": [],
        "versions": VERSIONS,
        "current": 2,
        "served": {"1": None, "2": None},
        "controls": {"applied": applied, "by_version": by_version},
    }
    return load(json.dumps(stored))


def test_version_without_settings_gets_the_present_ones_and_its_own_controls() -> None:
    desired = load_with_controls(SETTINGS.access, {1: {"private": ["/debug"]}})
    moved = SETTINGS.model_copy(update={"hosts": ("store",)})
    desired = desired.with_settings(2, desired.settings[2].model_copy(update={"effective": moved}))

    restored = start_rollback(desired, RollbackRequest(), 2, NOW, "shop").get_settings(1)

    assert (restored.hosts, restored.access) == (("store",), {"allow": ["10.0.0.0/8"], "private": ["/debug"]})


def test_held_control_is_not_mistaken_for_a_configured_one() -> None:
    desired = load_with_controls({}, {2: SETTINGS.access})

    assert desired.get_settings(2).access == SETTINGS.access
    assert desired.config is not None
    assert desired.config.settings.access == {}


def test_release_1_2_0_finds_the_controls_of_each_version() -> None:
    desired = load_with_controls(SETTINGS.access, {1: {"private": ["/debug"]}})

    controls = json.loads(desired.serialize())["controls"]

    assert controls == {
        "applied": SETTINGS.access,
        "by_version": {"1": SETTINGS.access | {"private": ["/debug"]}},
    }


def test_equal_settings_are_stored_once() -> None:
    desired = load_with_controls(SETTINGS.access, {})
    desired = desired.with_settings(1, desired.settings[2])

    text = desired.serialize()

    assert json.loads(text)["settings"]["2"] == "1"
    assert load(text).settings == desired.settings


async def test_current_state_does_not_depend_on_the_options_or_the_instances() -> None:
    desired = reconfiguration.record_without_deployment(load("{}", 1), make_request(OPTIONS), NOW)
    other = FleetOptions(mock.Mock(), ServiceSpec(heartbeat_path="/other", upstream_protocol="http1"))
    assert load(desired.serialize(), 5, 5, options=make_options(other)).serialize() == desired.serialize()


def test_first_deployment_is_stored_as_coming_from_version_0() -> None:
    text = DesiredFleet().begin(ServiceVersion(spec=SPEC), DeploymentStage.REPLACING, NOW).serialize()
    stored = json.loads(text)
    assert (stored.get("current", 0), stored["deployments"][0]["old"]) == (0, 0)
    desired = load(text)
    assert (desired.current_version, desired.deployments[0].old) == (None, None)
