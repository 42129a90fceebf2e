"""The list of services, and the route tables that releases 1.13 and 1.14 disguised."""

import pytest

from loadbalancer.migrations.route_disguise import reveal_routes
from loadbalancer.migrations.service_list import migrate_entry, migrate_loaded_config
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry
from loadbalancer.workers.messages import ServiceMessage

OFFICE = {"allow": ["10.0.0.0/8"]}

CONFIGURED = {
    "private": ["/x", "/a"],
    "route": {"/a": OFFICE, "/b/index.html": OFFICE, "/plans": {"redirect": "/#pricing"}},
}

ADDED = ["/a.*", "/b/index.html", "/b/index.html.*", "/b", "/b/index"]
DISGUISED = {
    "private": ["/x", "/a", *ADDED],
    "private_for_routes": ADDED,
    "route": CONFIGURED["route"] | {"/plans": {"redirect": "/"}, "/plans#pricing": {"redirect": "/"}},
}
"""`CONFIGURED` as release 1.14.0 stores it."""

FINGERPRINT = "e2ce522fdf67331e4494569f67e3ec18"
"""The fingerprint that release 1.14.0 computes for it."""


def test_every_entry_loses_its_disguise_and_keeps_its_fingerprint():
    entry = {"name": "shop", "options": DISGUISED}
    state = DesiredServiceList.from_document(
        {
            "given": {"services": [entry]},
            "wanted": [entry.copy()],
            "services": [entry.copy()],
            "groups": {"": {"id": "a", "services": [], "rollback": {"key": "k", "removed": [entry.copy()]}}},
            "list_changes": {"": {"group": "a", "started_at": 0, "removed": [entry.copy()]}},
        }
    )

    assert "private_for_routes" not in state.serialize()
    assert (state.wanted[0].options.to_json(), state.wanted[0].compute_fingerprint()) == (
        CONFIGURED,
        FINGERPRINT,
    )


@pytest.mark.parametrize("options", [DISGUISED, CONFIGURED])
def test_an_entry_outside_the_list_may_have_either_form(options):
    entry, expected = {"name": "shop", "options": options}, {"name": "shop", "options": CONFIGURED}
    assert migrate_entry(entry) == expected
    assert migrate_loaded_config({"services": [entry]}) == {"services": [expected]}


def test_a_standby_gets_the_routes_of_a_leader_that_disguises_them():
    routes = {name: value for name, value in DISGUISED.items() if name != "private"}
    message = {"name": "shop", "described": True, "settings": {"private": DISGUISED["private"]}}
    assert ServiceMessage.model_validate(message | {"route_options": routes}).settings == CONFIGURED


def test_a_path_stays_private_if_its_route_was_lost():
    assert reveal_routes({"private": ["/a"], "private_for_routes": ["/a"]}) == {"private": ["/a"]}


def test_a_fragment_is_dropped_if_its_redirect_has_another_target():
    stored = {"route": {"/a": {"redirect": "/e"}, "/a#b": {"redirect": "/"}}}
    assert reveal_routes(stored) == {"route": {"/a": {"redirect": "/e"}}}


def test_overrides_become_options():
    stored = {
        "name": "shop",
        "options": {"private": ["/x"], "persist": ["data/db"]},
        "gates": {"private": []} | OFFICE,
        "held_paths": ["data"],
    }
    assert ServiceEntry.model_validate(migrate_entry(stored)).options.to_json() == OFFICE | {
        "persist": ["data"]
    }


def test_a_volume_belongs_to_the_project_that_first_writes_to_it():
    volumes = {
        "": ["own:/own"],
        "blog": ["own:/own", "shared:/data:ro", "/run/docker.sock:/sock", "/cache"],
        "shop": ["shared:/data"],
        "wiki": ["shared:/data"],
    }
    wanted = [{"name": name, "project": name, "options": {"volume": each}} for name, each in volumes.items()]
    assert DesiredServiceList.from_document({"wanted": wanted}).volume_owners == {"shared": "shop"}


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({}, {}),
        ({"options": {"persist": ["a", "a/b"]}}, {"options": {"persist": ["a", "a/b"]}}),
        ({"gates": {"allow": ["::1"]}}, {"options": {"allow": ["::1"]}}),
        ({"held_paths": ["a"]}, {"options": {"persist": ["a"]}}),
        ({"options": {"replicas": 0}, "gates": {"allow": []}}, {"options": {"replicas": 0}}),
    ],
)
def test_an_override_changes_only_its_own_option(stored, expected):
    assert migrate_entry(stored) == expected
