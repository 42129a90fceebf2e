"""Extracting, combining and holding the access controls of a service."""

import json
import random
from typing import Any

import pytest

from loadbalancer.config.access_controls import hold_dropped_access, is_stricter, merge_access, select_access
from loadbalancer.config.access_rules import NO_CLIENT_ADDRESS
from loadbalancer.config.htpasswd import LOCKED_ENTRY
from loadbalancer.config.settings import Settings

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
    ("active", "desired", "expected"),
    [
        (USERS, AUTH, USERS | AUTH),
        ({"allow": ["10.0.0.0/8"]}, {"allow": ["10.1.0.0/16", "::1"]}, {"allow": ["10.1.0.0/16"]}),
        ({"allow": ["10.0.0.1"]}, {"allow": ["10.0.0.2"]}, {"allow": [NO_CLIENT_ADDRESS]}),
        (USERS, {"basic_auth": ["ann:new", "bob:new"]}, {"basic_auth": ["ann:new"]}),
        (USERS, {"basic_auth": ["bob:new"]}, {"basic_auth": [LOCKED_ENTRY]}),
        ({"private": ["/a"]}, {"private": ["/b"]}, {"private": ["/b", "/a"]}),
        (USERS, USERS | PREFLIGHT, USERS),
        (USERS | PREFLIGHT, USERS, USERS),
        ({}, USERS | PREFLIGHT, USERS | PREFLIGHT),
        ({"members_path": "/a/m"}, {}, {"members_path": "/a/m"}),
        (
            {"members_path": "/a/m"},
            {"members_path": "/b/m", "private": ["/c"]},
            {"members_path": "/b/m", "private": ["/c", "/a"]},
        ),
    ],
)
def test_merge_admits_only_what_both_admit(active: Options, desired: Options, expected: Options) -> None:
    assert merge_access(active, desired) == expected


@pytest.mark.parametrize(
    ("current", "remembered", "expected"),
    [
        ({}, USERS | AUTH | {"allow": ["::1"]}, USERS | AUTH | {"allow": ["::1"]}),
        ({"basic_auth": ["ann:new", "bob:new"]}, USERS, {"basic_auth": ["ann:new", "bob:new"]}),
        ({"allow": ["10.0.0.0/8"]}, {"allow": ["::1"]}, {"allow": ["10.0.0.0/8"]}),
        ({"private": ["/b"]}, {"private": ["/a", "/b"]}, {"private": ["/b", "/a"]}),
        ({"forward_auth": "http://new/"}, AUTH, AUTH | {"forward_auth": "http://new/"}),
        ({}, {"members_path": "/a/m"}, {"private": ["/a"]}),
        ({}, {"rate_limit": "1/s"}, {}),
        ({}, USERS | PREFLIGHT, USERS | PREFLIGHT),
        (USERS, USERS | PREFLIGHT, USERS),
        (USERS | PREFLIGHT, USERS, USERS | PREFLIGHT),
        (AUTH | PREFLIGHT, USERS, AUTH | USERS),
        (AUTH, USERS | PREFLIGHT, AUTH | USERS),
    ],
)
def test_holds_only_what_was_dropped(current: Options, remembered: Options, expected: Options) -> None:
    assert hold_dropped_access(current, remembered) == expected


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


def test_holding_is_stable_and_never_weakens_the_current_controls() -> None:
    rng = random.Random(1)
    for _ in range(500):
        current, remembered = draw_controls(rng), draw_controls(rng)
        held = hold_dropped_access(current, remembered)
        assert not is_stricter(current, held)
        assert hold_dropped_access(current, held) == held
        assert hold_dropped_access(current, current) == merge_access(current, current) == current
