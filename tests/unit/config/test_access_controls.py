"""Extracting and comparing the access controls of a service."""

import json
import random
from typing import Any

import pytest

from loadbalancer.config.access_controls import (
    add_dropped_access,
    keep_stricter_access,
    list_stricter_controls,
    select_access,
    select_dropped_access,
)
from loadbalancer.config.settings import Settings
from loadbalancer.config.values.htpasswd import LOCKED_ENTRY

Options = dict[str, Any]

USERS = {"basic_auth": ["ann:old"]}
AUTH = {"forward_auth": "http://auth/", "forward_auth_header": ["X-User"]}
PREFLIGHT = {"skip_auth_preflight": True}


def test_selects_only_controls_that_are_on_as_json() -> None:
    settings = Settings.model_validate({"private": "/a", "rate_limit": "1/s", "compress": True, **PREFLIGHT})
    controls = select_access(dict(settings))
    assert controls == json.loads(json.dumps(controls)) == {"private": ["/a"], **PREFLIGHT}
    assert select_access({"allow": None, "private": [], "of_a_later_release": 1}) == {}


@pytest.mark.parametrize(
    ("present", "restored", "expected"),
    [
        (USERS, AUTH, USERS | AUTH),
        ({}, USERS | AUTH, USERS | AUTH),
        ({"allow": ["10.0.0.0/8"]}, {"allow": ["10.1.0.0/16"]}, {"allow": ["10.1.0.0/16"]}),
        ({"allow": ["10.1.0.0/16"]}, {"allow": ["10.0.0.0/8"]}, {"allow": ["10.1.0.0/16"]}),
        ({"allow": ["10.0.0.1"]}, {"allow": ["::1"]}, {"allow": ["10.0.0.1"]}),
        ({"basic_auth": ["ann:new"]}, USERS, {"basic_auth": ["ann:new"]}),
        ({"basic_auth": ["ann:old", "bob:new"]}, USERS, USERS),
        (USERS, {"basic_auth": [LOCKED_ENTRY]}, {"basic_auth": [LOCKED_ENTRY]}),
        (USERS | {"basic_auth_file": "new"}, {"basic_auth_file": "old"}, USERS | {"basic_auth_file": "new"}),
        ({"private": ["/a"]}, {"private": ["/b"]}, {"private": ["/b", "/a"]}),
        (AUTH, {"forward_auth": "http://old/"}, AUTH),
        (USERS, USERS | PREFLIGHT, USERS),
        (USERS | PREFLIGHT, USERS, USERS),
        (USERS | PREFLIGHT, {}, USERS | PREFLIGHT),
        (AUTH | PREFLIGHT, USERS, AUTH | USERS),
        ({}, USERS | PREFLIGHT, USERS | PREFLIGHT),
        ({"members_path": "/a/m"}, {"members_path": "/b/m"}, {"members_path": "/b/m", "private": ["/a"]}),
        ({"members_path": "/a/m"}, {"members_path": "/a/n"}, {"members_path": "/a/n"}),
        ({"rate_limit": "1/s"}, {}, {}),
    ],
)
def test_rollback_loosens_no_control(present: Options, restored: Options, expected: Options) -> None:
    assert keep_stricter_access(present, restored) == expected


@pytest.mark.parametrize(
    ("current", "earlier", "dropped"),
    [
        ({}, USERS | AUTH | {"allow": ["::1"]}, USERS | AUTH | {"allow": ["::1"]}),
        ({"basic_auth": ["ann:new", "bob:new"]}, USERS, {}),
        ({"allow": ["10.0.0.0/8"]}, {"allow": ["::1"]}, {}),
        ({"private": ["/b"]}, {"private": ["/a", "/b"]}, {"private": ["/a"]}),
        ({"forward_auth": "http://new/"}, AUTH, {"forward_auth_header": ["X-User"]}),
        ({}, {"members_path": "/a/m"}, {"private": ["/a"]}),
        ({}, {"rate_limit": "1/s"}, {}),
        (USERS, USERS | PREFLIGHT, {}),
    ],
)
def test_only_a_control_that_is_off_counts_as_dropped(
    current: Options, earlier: Options, dropped: Options
) -> None:
    assert select_dropped_access(current, earlier) == dropped
    assert select_dropped_access(add_dropped_access(current, dropped), earlier) == {}


def draw_controls(rng: random.Random) -> Options:
    choices: dict[str, list[Any]] = {
        "allow": [["10.0.0.0/8"], ["10.1.0.0/16", "::1"]],
        "basic_auth": [["ann:1"], ["ann:2", "bob:1"]],
        "forward_auth": ["http://a/", "http://b/"],
        "skip_auth_preflight": [True],
        "private": [["/a"], ["/b", "/a"]],
        "members_path": ["/a/m", "/c/m"],
    }
    return {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.5}


def test_keeping_is_stable_and_never_weakens_the_present_controls() -> None:
    rng = random.Random(1)
    for _ in range(500):
        present, restored = draw_controls(rng), draw_controls(rng)

        kept = keep_stricter_access(present, restored)

        assert not list_stricter_controls(present, kept)
        assert keep_stricter_access(present, kept) == kept
        assert keep_stricter_access(present, present) == present
