"""A route moves between two services without a gap, in whichever order they switch."""

from loadbalancer.platform.plan.routes import RouteClaim, assign_routes, overlap

WWW, API, WILDCARD = ("www.test", ""), ("www.test", "/api"), ("*.test", "")


def test_old_service_keeps_a_route_until_the_new_one_claims_it() -> None:
    claims = {"old": RouteClaim(held=[WWW]), "new": RouteClaim(configured=[WWW], awaited=[WWW])}
    assert assign_routes(claims) == {"old": [WWW], "new": []}


def test_new_service_takes_a_route_only_once_it_serves() -> None:
    old = RouteClaim(held=[WWW], claimed=[WWW])
    for is_serving, expected in ((False, {"old": [WWW], "new": []}), (True, {"old": [], "new": [WWW]})):
        new = RouteClaim(claimed=[WWW], configured=[WWW], is_serving=is_serving)
        assert assign_routes({"old": old, "new": new}) == expected


def test_route_that_nobody_awaits_is_released() -> None:
    assert assign_routes({"shop": RouteClaim(held=[WWW, API], claimed=[API])}) == {"shop": [API]}


def test_free_route_is_assigned_before_its_service_serves() -> None:
    assert assign_routes({"new": RouteClaim(claimed=[WWW], is_serving=False)}) == {"new": [WWW]}


def test_prefix_of_another_service_is_not_free() -> None:
    claims = {
        "site": RouteClaim(held=[WWW], claimed=[WWW]),
        "api": RouteClaim(claimed=[API], is_serving=False),
    }
    assert assign_routes(claims) == {"site": [WWW], "api": []}


def test_withdrawn_first_version_gives_its_route_back() -> None:
    new = RouteClaim(held=[WWW], claimed=[WWW], configured=[WWW], is_serving=False, has_version=False)
    assert assign_routes({"old": RouteClaim(claimed=[WWW]), "new": new}) == {"old": [WWW], "new": []}


def test_routes_overlap_through_a_wildcard_or_a_prefix() -> None:
    assert overlap(WWW, API)
    assert overlap(API, WILDCARD)
    assert not overlap(API, ("www.test", "/apis"))
    assert not overlap(WWW, ("shop.test", ""))
