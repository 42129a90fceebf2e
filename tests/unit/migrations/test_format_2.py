"""The parts of a service's migration that need no surroundings, as plain JSON."""

import pytest

from loadbalancer.migrations.service_state import migrate_service_state

VERSIONS = [{"number": number, "image_id": f"id-{number}"} for number in (1, 2, 3)]


def migrate(**fields):
    return migrate_service_state({"format": 2, **fields})


@pytest.mark.parametrize(("members", "current"), [([{"version": 2}], 2), ([], 3)])
def test_without_a_deployment_format_1_runs_the_version_of_its_members(members, current):
    assert migrate_service_state({"versions": VERSIONS, "members": members})["current"] == current


@pytest.mark.parametrize(("reason", "cause"), [("a user asked for it", "manual"), ("it crashed", None)])
def test_format_1_shows_a_manual_rollback_by_its_reason(reason, cause):
    deployment = {"id": 1, "stage": "rolled-back", "old": 1, "new": 2, "reason": reason}
    state = migrate_service_state({"versions": VERSIONS, "deployment": deployment})
    assert state["deployments"][0]["cause"] == cause


def test_notes_about_saved_files_stay_with_their_deployment():
    deployment = {"id": 1, "stage": "done", "old": 1, "new": 2, "note": "a", "late_copies": ["b", "c"]}
    assert migrate(versions=VERSIONS, deployments=[deployment])["deployments"][0]["note"] == "a; b; c"


def test_only_partial_settings_are_inherited():
    own = {"effective": {"hosts": ["shop"]}}
    state = migrate(settings={"1": {"is_partial": True}, "2": own, "3": "1"})
    assert state["settings"] == {"1": {"is_inherited": True}, "2": own, "3": "1"}


@pytest.mark.parametrize(
    ("fields", "image"),
    [
        ({}, "id-2"),
        ({"applied_image": "id-1"}, "id-1"),
        ({"versions": [VERSIONS[0], VERSIONS[1] | {"image_content_digest": "content"}]}, "content"),
    ],
)
def test_the_applied_image_is_the_last_that_has_served(fields, image):
    assert (
        migrate(**{"versions": VERSIONS, "served": {"1": None, "2": None}} | fields)["applied_image"] == image
    )


FAILED = {"id": 1, "stage": "rolled-back", "new": 2, "is_config": True, "reason": "errors", "cause": "errors"}
RETRY = {"id": 2, "stage": "replacing", "new": 3}


@pytest.mark.parametrize(
    ("change", "deployments", "has_served"),
    [
        ({}, [FAILED], True),
        ({"has_served": False}, [FAILED], False),
        ({"stage": "done"}, [FAILED], False),
        ({}, [FAILED | {"reason": None}], False),
        ({}, [FAILED | {"cause": "manual"}], False),
        ({}, [FAILED | {"cause": "manual", "stage": "failed"}], True),
        ({}, [FAILED | {"reason": None, "included_in": 2}, FAILED | {"id": 2}], True),
        ({"deployment": 2}, [FAILED, RETRY], True),
        ({"deployment": 2}, [FAILED | {"is_config": False}, RETRY], False),
    ],
)
def test_a_change_has_served_if_its_deployment_has_failed_in_rotation(change, deployments, has_served):
    state = migrate(change={"stage": "failed", "deployment": 1, **change}, deployments=deployments)
    assert state["change"]["has_served"] == has_served
