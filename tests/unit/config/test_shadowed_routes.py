"""The warnings about a route table whose requests go to another service."""

import pytest

from loadbalancer.api.findings import to_notes
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.notices import AccessNotice
from loadbalancer.config.route_owners import RouteOwners
from loadbalancer.config.shadowed_routes import find_shadowed_keys
from loadbalancer.platform.plan.checks.access import check_moves
from loadbalancer.platform.plan.checks.route_tables import check_route_tables
from loadbalancer.platform.plan.effects import list_moves
from loadbalancer.platform.state.service_list import ServiceEntry
from tests.support.middleware_rig import ANN_ENTRY, make_user_entry

PASSWORD = {"basic_auth": [ANN_ENTRY]}
LIMIT = {"rate_limit": "1/s", "rate_burst": 2}
HEADER = {"answer_header": ["A: b"]}
REDIRECT = {"redirect": "/new"}


def shop(path="/chat/admin", table=PASSWORD, hosts=("shop.test",)):
    return ServiceEntry(name="shop", hosts=hosts, options={"route": {path: table}})


def chat(options=None, hosts=("shop.test",), paths=("/chat",)):
    return ServiceEntry(name="chat", hosts=hosts, paths=paths, options=options or {})


def find(*entries):
    return [*find_shadowed_keys(entries, {entry.name: entry.options for entry in entries})]


@pytest.mark.parametrize(
    ("first", "second", "taken"),
    [
        (shop(), chat(), "shop.test/chat/admin"),
        (shop("/chat"), chat(), "shop.test/chat"),
        (shop("/chat"), chat(paths=("/chat/ws",)), "shop.test/chat/ws"),
        (shop(table=LIMIT), chat(PASSWORD), "shop.test/chat/admin"),
        (shop(table=HEADER), chat({"answer_header": ["C: d"]}), "shop.test/chat/admin"),
        (shop("/chat/", REDIRECT), chat(), "shop.test/chat"),
        (shop(hosts=()), chat(), "shop.test/chat/admin"),
        (shop(hosts=("*.test",)), chat(), "shop.test/chat/admin"),
        (shop(hosts=("a.test", "shop.test")), chat(), "shop.test/chat/admin"),
        (shop(), chat({"route": {"/chat/other": PASSWORD}}), "shop.test/chat/admin"),
        (shop(table=HEADER), chat({"route": {"/chat/other": HEADER}}), "shop.test/chat/admin"),
        # The other service does not get these requests, or is a different site.
        (shop("/chatter"), chat(), None),
        (shop(), chat(hosts=()), None),
        (shop(), chat(hosts=("other.test",)), None),
        (shop(hosts=()), chat(paths=()), None),
        # A header or a redirect is not meant for a service below its path.
        (shop("/", HEADER | REDIRECT), chat(), None),
        # The other service has the key too.
        (shop(), chat(PASSWORD), None),
        (shop(), chat({"route": {"/chat/admin": {"basic_auth": [make_user_entry("bob", "b")]}}}), None),
        (shop(table=HEADER), chat({"route": {"/chat": HEADER}}), None),
    ],
)
def test_finds_the_requests_that_a_key_does_not_reach(first, second, taken):
    assert ["".join(key.taken) for key in find(first, second)] == ([taken] if taken else [])


@pytest.mark.wording
@pytest.mark.parametrize(
    ("path", "table", "is_access", "advice"),
    [
        ("/chat/admin", PASSWORD, True, 'copy it to the table route."/chat/admin" of chat'),
        ("/chat", LIMIT, True, "copy it to the service chat"),
        ("/chat", REDIRECT, False, 'copy it to the table route."/chat" of chat'),
    ],
)
def test_the_notice_advises_a_copy(path, table, is_access, advice):
    (key,) = find(shop(path, table), chat())
    assert (isinstance(key.describe(), AccessNotice), key.describe().endswith(advice)) == (is_access, True)


@pytest.mark.parametrize(
    ("before", "subjects", "count"),
    [
        ([], ["shop", "chat"], 1),
        ([chat()], ["shop"], 1),
        ([shop()], ["chat"], 1),
        ([shop(table=HEADER)], ["shop", "chat"], 1),
        ([shop(), chat(PASSWORD)], [], 1),
        ([shop(), chat(shop().options)], ["chat"], 1),
        ([shop(), chat()], ["shop"], 1),
        ([shop(), chat()], ["chat"], 1),
        ([shop(), chat()], ["blog"], 0),
    ],
)
def test_a_plan_warns_once_whichever_service_it_changes(before, subjects, count):
    after = [shop(), chat()]
    notes = to_notes(
        [
            *check_route_tables(before, after, subjects),
            *check_moves(list_moves(RouteOwners(before), RouteOwners(after))),
        ]
    )
    assert [note.get("concerns_access") for note in notes] == [True] * count


def test_a_plan_warns_of_a_rate_limit_that_a_new_service_shadows():
    before = [shop(table=LIMIT)]
    assert len([*check_route_tables(before, [*before, chat()], ["chat"])]) == 1


def test_the_loader_warns_of_the_services_of_one_file():
    first = {"command": "shop", "route": {"/chat/admin": PASSWORD}}
    second = {"command": "chat", "path": "/chat"}

    for keys, expected in (({}, [AccessNotice]), (PASSWORD, [])):
        notices = []
        load_configuration({}, None, {}, notices, {"service": {"shop": first, "chat": second | keys}})
        assert [type(notice) for notice in notices] == expected
