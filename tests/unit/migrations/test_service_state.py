"""The migration completes what earlier releases saved, and leaves a current state as it is."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any
from unittest import mock

import pytest

from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.migrations.service_state import migrate_service_state
from loadbalancer.platform.state import reconfiguration
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.deployment import DeploymentStage
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.effective_config import EffectiveConfig
from loadbalancer.platform.state.reconfiguration import ServiceChangeRequest, request_options
from loadbalancer.platform.state.rollback import RollbackRequest, start_rollback
from loadbalancer.platform.state.surroundings import describe_surroundings
from tests.support.fleet.fakes import make_options

NOW = datetime(2026, 1, 1, tzinfo=UTC)
SPEC = ServiceSpec(image="shop:1", heartbeat_path="/up", upstream_protocol="h2c", start_timeout=8)
SETTINGS = RequestSettings(hosts=("shop",), options={"allow": ["10.0.0.0/8"]})
OPTIONS = replace(
    make_options(PoolOptions(mock.Mock(), SPEC)), stored=ServiceConfig(spec=SPEC, settings=SETTINGS)
)
VERSIONS = [{"number": number, "spec": {"image": f"shop:{number}"}} for number in (1, 2)]


def make_request(options: EffectiveConfig) -> ServiceChangeRequest:
    return replace(request_options(options), fingerprint="abc")


def load(text: str, *running_versions: int, options: EffectiveConfig = OPTIONS) -> DesiredService:
    found = [
        Instance(ReplicaIdentity(f"shop-{number}", number), ServiceVersion(number=version))
        for number, version in enumerate(running_versions, 1)
    ]

    request = make_request(options)
    surroundings = describe_surroundings(request, request, options.pool.size, NOW, found)
    return DesiredService.parse(text, partial(migrate_service_state, surroundings=surroundings))


def load_format_2(*, options: EffectiveConfig = OPTIONS, **fields: Any) -> DesiredService:
    stored = {"format": 2, "members": [], "replica_headers": [], "versions": VERSIONS, "current": 1}
    return load(json.dumps(stored | fields), options=options)


@pytest.mark.parametrize("private", [[], ["/admin"]])
def test_stored_private_paths_keep_their_meaning(private):
    settings = {"1": {"effective": {"options": {"private": private}}}}
    assert load_format_2(settings=settings).has_exact_private is bool(private)


@pytest.mark.parametrize("text", ["{}", '{"members": null}'])
async def test_instances_are_the_members_of_a_state_that_lists_none(text: str) -> None:
    desired = load(text, 3, 2, 3)
    assert [member.version for member in desired.members] == [3, 2, 3]
    assert (desired.current, desired.applied_replicas) == (3, OPTIONS.pool.size)
    assert {version.spec.heartbeat_path for version in desired.versions} == {"/up"}


async def test_state_without_members_stays_so() -> None:
    assert load(DesiredService().serialize(), 1).members == ()


async def test_only_a_rebuilt_state_counts_as_inferred() -> None:
    rebuilt = load("{}", 1)
    assert rebuilt.is_inferred
    assert not load(rebuilt.serialize(), 1).is_inferred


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


def load_with_controls(applied: dict[str, Any], by_version: dict[int, Any]) -> DesiredService:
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


def test_partial_settings_are_inherited() -> None:
    partial_settings = {"effective": {"options": {"private": ["/debug"]}}, "is_partial": True}
    present = SETTINGS.model_dump(mode="json", exclude_defaults=True)
    desired = load_format_2(
        current=2,
        served={"1": None, "2": None},
        config={"settings": present},
        settings={"1": partial_settings, "2": {"effective": present}},
    )

    restored = start_rollback(desired, RollbackRequest(), 2, NOW, "shop").get_settings(1)

    assert (restored.hosts, restored.access) == (("shop",), {"allow": ["10.0.0.0/8"], "private": ["/debug"]})


def test_held_control_is_not_mistaken_for_a_configured_one() -> None:
    desired = load_with_controls({}, {2: SETTINGS.access})

    assert desired.get_settings(2).access == SETTINGS.access
    assert desired.config is not None
    assert desired.config.settings.access == {}


def test_equal_settings_are_stored_once() -> None:
    desired = load_with_controls(SETTINGS.access, {})
    desired = desired.with_settings(1, desired.settings[2])

    text = desired.serialize()

    assert desired.to_document()["settings"]["2"] == "1"
    assert load(text).settings == desired.settings


async def test_current_state_does_not_depend_on_the_options_or_the_instances() -> None:
    desired = reconfiguration.record_without_deployment(load("{}", 1), make_request(OPTIONS), NOW)
    other = PoolOptions(mock.Mock(), ServiceSpec(heartbeat_path="/other", upstream_protocol="http1"))
    assert load(desired.serialize(), 5, 5, options=make_options(other)).serialize() == desired.serialize()


def test_first_deployment_is_stored_as_coming_from_version_0() -> None:
    text = DesiredService().begin(ServiceVersion(spec=SPEC), DeploymentStage.REPLACING, NOW).serialize()
    stored = json.loads(text)["state"]
    assert (stored.get("current", 0), stored["deployments"][0]["old"]) == (0, 0)
    desired = load(text)
    assert (desired.current_version, desired.deployments[0].old) == (None, None)


def test_a_stored_start_timeout_differs_from_a_missing_one() -> None:
    desired = load_format_2(versions=[{"spec": {"start_timeout": 30}}, {"number": 2}])
    for state in (desired, load(desired.serialize())):
        assert [version.spec.start_timeout for version in state.versions] == [30, SPEC.start_timeout]


@pytest.mark.parametrize("digest", ["content", None])
def test_a_build_that_was_rolled_back_is_not_new(digest: str | None) -> None:
    versions = [
        {"spec": {"image": "shop"}, "image_id": "first"},
        {"number": 2, "spec": {"image": "shop"}, "image_id": "second", "image_content_digest": digest},
    ]
    desired = load_format_2(versions=versions, served={"2": None, "1": None})

    assert not reconfiguration.is_new_build(desired, "shop", ImageRecord("second", "content"))
    assert reconfiguration.is_new_build(desired, "shop", ImageRecord("third", "other"))


@pytest.mark.parametrize(
    ("cause", "fields", "expected"),
    [
        ("config", {}, False),
        ("config", {"last_version": 3}, True),
        ("config", {"config": {"operation": {"before": "env"}}}, True),
        ("deploy", {}, True),
        (None, {}, True),
    ],
)
def test_whatever_may_have_run_counts_as_an_application(cause, fields, expected) -> None:
    versions = [{"number": 1}, {"number": 2, "cause": cause}]
    assert load_format_2(versions=versions, **fields).has_run_application is expected


FAILED = {"stage": "rolled-back", "reason": "it failed"}


@pytest.mark.parametrize(
    ("attempts", "member_version", "has_served"),
    [
        ([FAILED | {"cause": "error_rate"}], 1, True),
        ([FAILED | {"cause": "start_failed"}], 1, False),
        ([FAILED | {"cause": "error_rate", "is_cold_start": True}], 1, False),
        ([FAILED | {"cause": "manual"}], 1, False),
        ([{"stage": "replacing"}], 1, False),
        ([{"stage": "baking"}], 2, True),
        ([FAILED | {"cause": "error_rate"}, {"stage": "replacing"}], 1, True),
    ],
)
def test_deployments_show_whether_a_change_has_served(attempts, member_version, has_served) -> None:
    record = {"since": NOW.isoformat(), "old": 1, "new": 2, "is_config": True}
    desired = load_format_2(
        members=[{"hostname": "shop-1", "number": 1, "version": member_version}],
        deployments=[record | attempt | {"id": id} for id, attempt in enumerate(attempts, 1)],
        change={"id": 1, "stage": "failed", "spec": {}, "deployment": len(attempts)},
    )
    assert desired.change.has_served is has_served


def test_every_copy_of_the_settings_loses_its_disguise() -> None:
    routes = {"route": {"/a": {"allow": ["10.0.0.0/8"]}}}
    settings = {"options": routes | {"private": ["/a", "/a.*"], "private_for_routes": ["/a", "/a.*"]}}
    config = {"settings": settings}
    desired = load_format_2(
        config=config,
        settings={"1": {"effective": settings, "original": settings}, "2": "1"},
        change={"id": 1, "stage": "running", "spec": {}, "config": config},
        deployments=[
            {"id": 1, "stage": "baking", "since": NOW.isoformat(), "old": 1, "new": 2, "config": config}
        ],
    )

    assert "private" not in desired.serialize()
    assert desired.get_settings(2).options.to_json() == routes


def test_a_change_that_still_lacked_its_routes_is_resumed() -> None:
    active = make_request(replace(OPTIONS, stored=ServiceConfig(settings=RequestSettings(hosts=("old",)))))
    surroundings = describe_surroundings(active, make_request(OPTIONS), 3, NOW)
    change = {"id": 1, "stage": "done", "fingerprint": "abc", "spec": {}}
    stored = {"format": 2, "members": [], "versions": VERSIONS, "current": 1, "change": change}

    desired = DesiredService.from_document(stored, partial(migrate_service_state, surroundings=surroundings))

    assert (desired.change.stage, desired.change.fields) == (ChangeStage.RUNNING, ("host", "allow"))
    assert (desired.get_settings(1).hosts, desired.change.config.settings) == (("old",), SETTINGS)
