"""Each fact that releases before 1.3 did not store, as plain JSON."""

import copy

import pytest

from loadbalancer.migrations.before_1_3 import Surroundings, add_missing_facts

NOW = "2026-01-01T00:00:00Z"
SPEC = {"image": "shop:2"}
SETTINGS = {"hosts": ["shop"], "options": {"compress": False}}
MOVED = SETTINGS | {"hosts": ["store"]}
NO_ROUTES = {"without": [["", ""]]}
KEY, OTHER_KEY = ["X-Key: 1"], ["X-Key: 2"]


def list_versions(*specs):
    return [{"number": number, "spec": spec} for number, spec in enumerate(specs, 1)]


def member(number, version):
    return {"hostname": f"shop-{number}", "number": number, "version": version}


def instance(number, version):
    return member(number, {"number": version, "spec": {"image": f"shop:{version}"}})


def record(stage, **fields):
    return {"id": 1, "stage": stage, "old": 1, "new": 2, **fields}


STATE = {
    "members": [],
    "replica_headers": [],
    "versions": list_versions({"image": "shop:1"}, SPEC),
    "current": 1,
    "applied": SPEC,
}


def complete(fields, *, spec=SPEC, settings=SETTINGS, wanted_settings=None, **others):
    """Return `STATE` with `fields` and all its facts. A field that is None is missing."""
    state = copy.deepcopy({key: value for key, value in (STATE | fields).items() if value is not None})
    surroundings = Surroundings(
        spec=spec,
        config={"settings": settings},
        replicas=3,
        wanted_config={"settings": wanted_settings or settings},
        fingerprint="abc",
        now=NOW,
        **{"wanted_spec": spec} | others,
    )
    add_missing_facts(state, surroundings)
    return state


def list_specs(state):
    return [version["spec"] for version in state["versions"]]


def test_without_instances_the_configuration_gives_the_replica_count():
    state = complete({"members": None, "applied_replicas": 5})
    assert (state["members"], state["applied_replicas"]) == ([], 0)


def test_two_instances_of_a_replica_make_one_member():
    state = complete({"members": None}, instances=[instance(1, 1), instance(1, 2), instance(2, 1)])
    assert state["members"] == [member(1, 1), member(2, 1)]


@pytest.mark.parametrize(
    ("fields", "current"),
    [({"current": 0}, 2), ({"current": 1}, 1), ({"current": 0, "deployments": [record("replacing")]}, 0)],
    ids=["no record", "a current version", "a first deployment"],
)
def test_the_majority_decides_the_version_only_without_a_record(fields, current):
    assert complete({"members": None, **fields}, instances=[instance(1, 2)])["current"] == current


@pytest.mark.parametrize(
    ("stage", "member_version", "expected", "has_reason"),
    [
        ("replacing", 1, "rolling-back", True),
        ("replacing", 2, "replacing", False),
        ("rolling-back", 1, "rolling-back", False),
        ("done", 1, "done", False),
    ],
)
def test_a_version_whose_variables_are_lost_is_rolled_back(stage, member_version, expected, has_reason):
    fields = {"members": [member(1, member_version)], "incomplete": [2], "deployments": [record(stage)]}
    [deployment] = complete(fields)["deployments"]
    assert (deployment["stage"], "reason" in deployment) == (expected, has_reason)


def test_every_spec_without_a_heartbeat_gets_the_configured_one():
    fields = {"change": {"spec": {}}, "deployments": [record("replacing", options={})]}
    fields["versions"] = list_versions({}, {"heartbeat_path": "/own"})
    state = complete(fields, spec=SPEC | {"heartbeat_path": "/up"})

    specs = [
        state["applied"],
        state["change"]["spec"],
        state["deployments"][0]["options"],
        *list_specs(state),
    ]
    assert [spec["heartbeat_path"] for spec in specs] == ["/up", "/up", "/up", "/up", "/own"]


def test_the_applied_spec_is_that_of_the_first_version_unless_it_is_stored():
    assert complete({})["applied"] == SPEC
    assert complete({"applied": None, "current": 2})["applied"] == {"image": "shop:1"}
    assert "applied" not in complete({"applied": None, "current": 0})


def test_without_the_first_version_only_what_deploy_can_set_counts_as_deployed():
    running = {"image": "shop:9", "command": "debug", "port": 81, "env": [["A", "deployed"]]}
    fields = {"applied": None, "current": 2, "versions": [{"number": 2, "spec": running}]}

    state = complete(fields, spec=SPEC | {"port": 80, "env": [["A", "1"], ["NEW", "1"]]})

    assert state["applied"] == SPEC | {"port": 81, "env": [["A", "1"]]}


@pytest.mark.parametrize(
    ("fields", "instances", "count"),
    [
        ({"members": None}, [instance(1, 1)], 3),
        ({"members": None, "applied_replicas": 2}, [instance(1, 1)], 2),
        ({"members": None}, [], 0),
        ({"members": []}, [], 3),
        ({"members": [member(1, 1)]}, [], 0),
    ],
    ids=["running", "stored", "lost", "scaled to zero", "stopped"],
)
def test_the_configured_count_is_no_edit_if_the_present_one_is_known(fields, instances, count):
    assert complete({"applied": None, **fields}, instances=instances).get("applied_replicas", 0) == count


@pytest.mark.parametrize(("current", "versions"), [(1, [2, 1]), (0, [2])])
def test_only_a_member_with_an_omitted_version_gets_the_current_one(current, versions):
    state = complete({"members": [member(1, 2), member(2, 7)], "current": current})
    assert [each["version"] for each in state["members"]] == versions


def test_only_the_external_servers_in_use_get_the_configured_headers():
    gone, running, configured = ({"upstream": [url]} for url in ("http://gone", "http://old", "http://new"))
    fields = {
        "replica_headers": None,
        "versions": list_versions(gone, running, SPEC, configured | {"upstream_headers": OTHER_KEY}),
        "members": [member(1, 2)],
        "applied": configured,
        "deployments": [record("done")],
    }

    state = complete(fields, spec=configured | {"upstream_headers": KEY})

    assert [spec.get("upstream_headers") for spec in list_specs(state)] == [None, KEY, None, OTHER_KEY]
    assert state["applied"]["upstream_headers"] == KEY


@pytest.mark.parametrize(("replica_headers", "headers"), [([], {"upstream_headers": KEY}), (None, {})])
def test_a_version_that_had_no_headers_gets_none(replica_headers, headers):
    external = {"upstream": ["http://api"]}
    fields = {"replica_headers": replica_headers, "versions": list_versions(external)}
    assert list_specs(complete(fields, spec=external | headers)) == [external]


ABORTED = record("rolled-back", is_config=True, cause="manual", reason="a user asked for it")
CRASHED = ABORTED | {"cause": "start_failed"}
DONE = record("done", is_config=True)


@pytest.mark.parametrize(
    ("fields", "is_aborted"),
    [
        ({"deployments": [ABORTED]}, True),
        ({"deployments": [ABORTED, record("done")]}, True),
        ({"deployments": [ABORTED, CRASHED]}, True),
        ({"deployments": [ABORTED], "versions": list_versions({"image": "shop:1"})}, True),
        ({"deployments": [ABORTED, DONE]}, False),
        ({"deployments": [CRASHED]}, False),
        ({"deployments": [ABORTED | {"stage": "failed"}]}, False),
        ({"deployments": [ABORTED | {"old": 3}]}, False),
        ({"deployments": [ABORTED], "served": {"2": None}}, False),
        ({"deployments": [ABORTED], "applied": {"image": "shop:3"}}, False),
        ({"deployments": [ABORTED | {"old": 0}], "current": 0, "applied": None, "versions": []}, False),
    ],
)
def test_only_the_last_change_stays_aborted_and_only_if_a_user_stopped_it(fields, is_aborted):
    change = complete(fields).get("change", {})
    assert (change.get("stage"), change.get("fields")) == (
        ("aborted", ["image"]) if is_aborted else (None, None)
    )


def test_a_stored_change_is_not_replaced():
    assert complete({"deployments": [ABORTED], "change": {"id": 5}})["change"]["id"] == 5


@pytest.mark.parametrize("fields", [{"settings": {"1": {}}}, {"versions": [], "current": 0}])
def test_no_settings_are_added_to_stored_ones_or_without_a_version(fields):
    state = complete(fields | {"change": {"id": 1}})
    assert state.get("settings") == fields.get("settings")
    assert state["change"] == {"id": 1}
    assert "config" not in state


@pytest.mark.parametrize(
    ("replica_headers", "settings", "expected"),
    [(None, NO_ROUTES, MOVED), (None, SETTINGS, SETTINGS), ([], NO_ROUTES, NO_ROUTES)],
)
def test_a_service_of_1_0_0_keeps_its_configured_routes(replica_headers, settings, expected):
    state = complete({"replica_headers": replica_headers}, settings=settings, wanted_settings=MOVED)
    assert state["config"]["settings"] == expected


def list_inheriting(state):
    return [int(number) for number, stored in state["settings"].items() if stored.get("is_inherited")]


def test_only_the_versions_that_serve_get_the_present_settings():
    assert list_inheriting(complete({})) == [2]
    assert list_inheriting(complete({"deployments": [record("baking")]})) == []


@pytest.mark.parametrize(
    ("fields", "spec", "is_removed"),
    [
        ({"is_removed": True}, SPEC, True),
        ({}, {"code": "digest"}, True),
        ({}, {"command": "run"}, False),
        ({}, {"code": "digest", "files": "folder"}, False),
        ({}, {"code": "digest", "image": "shop:2"}, False),
        ({"members": [member(1, 1)]}, {"code": "digest"}, False),
    ],
)
def test_a_removed_service_takes_no_settings_from_its_entry(fields, spec, is_removed):
    state = complete(fields, spec=spec)
    assert list_inheriting(state) == ([1, 2] if is_removed else [2])
    assert (state.get("is_removed", False), "config" not in state) == (is_removed, is_removed)


@pytest.mark.parametrize(
    ("own_spec", "configured", "headers"),
    [
        ({"upstream": ["http://old"], "upstream_headers": KEY}, SPEC, KEY),
        ({"upstream": ["http://old"]}, SPEC, None),
        (SPEC, {"upstream": ["http://new"]}, ["X-Replica: 1"]),
        (SPEC, SPEC, OTHER_KEY),
    ],
)
def test_the_key_of_an_external_server_reaches_no_other(own_spec, configured, headers):
    fields = {"versions": list_versions(own_spec), "replica_headers": ["X-Replica: 1"]}
    fields["controls"] = {"by_version": {"1": {"private": ["/old"]}}}
    present = {"options": {"request_header": OTHER_KEY, "private": ["/new"]}}

    options = complete(fields, spec=configured, settings=present)["settings"]["1"]["effective"]["options"]

    assert (options.get("request_header"), options["private"]) == (headers, ["/new", "/old"])


@pytest.mark.parametrize(
    ("change", "wanted", "stage", "applied", "changed"),
    [
        ({"stage": "done", "fingerprint": "earlier"}, MOVED, "done", SETTINGS, SETTINGS),
        ({"stage": "done"}, SETTINGS, "done", SETTINGS, SETTINGS),
        ({"stage": "done"}, MOVED, "running", SETTINGS, MOVED),
        ({"stage": "failed"}, MOVED, "failed", SETTINGS, MOVED),
        ({"stage": "aborted"}, MOVED, "aborted", MOVED, MOVED),
    ],
)
def test_a_change_gets_the_settings_that_it_asked_for(change, wanted, stage, applied, changed):
    state = complete({"change": {"fingerprint": "abc", **change}}, wanted_settings=wanted)
    assert state["change"]["stage"] == stage
    assert (state["config"]["settings"], state["change"]["config"]["settings"]) == (applied, changed)
