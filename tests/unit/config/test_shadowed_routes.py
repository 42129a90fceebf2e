"""The warnings about a route table whose requests go to another service."""

import pytest

from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.shadowed_routes import find_shadowed_keys
from loadbalancer.platform.plan.checks.route_tables import check_route_tables
from loadbalancer.platform.state.service_list import ServiceEntry
from tests.support.middleware_rig import ANN_ENTRY

PASSWORD = {"basic_auth": [ANN_ENTRY]}
LIMIT = {"rate_limit": "1/s", "rate_burst": 2}
HEADER = {"answer_header": ["A: b"]}
REDIRECT = {"redirect": "/new"}


def shop(path="/chat/admin", table=LIMIT, hosts=("shop.test",)):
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
        (shop(), chat(PASSWORD), "shop.test/chat/admin"),
        (shop(table=HEADER), chat({"answer_header": ["C: d"]}), "shop.test/chat/admin"),
        (shop("/chat/", REDIRECT), chat(), "shop.test/chat"),
        (shop(hosts=()), chat(), "shop.test/chat/admin"),
        (shop(hosts=("*.test",)), chat(), "shop.test/chat/admin"),
        (shop(hosts=("a.test", "shop.test")), chat(), "shop.test/chat/admin"),
        (shop(), chat({"route": {"/chat/other": LIMIT}}), "shop.test/chat/admin"),
        (shop(table=HEADER), chat({"route": {"/chat/other": HEADER}}), "shop.test/chat/admin"),
        # The other service does not get these requests, or is a different site.
        (shop("/chatter"), chat(), None),
        (shop(), chat(hosts=()), None),
        (shop(), chat(hosts=("other.test",)), None),
        (shop(hosts=()), chat(paths=()), None),
        # A header or a redirect is not meant for a service below its path.
        (shop("/", HEADER | REDIRECT), chat(), None),
        # The plan refuses an open service, and another protection is as good.
        (shop(table=PASSWORD), chat(), None),
        # The other service has the key too.
        (shop(), chat(LIMIT), None),
        (shop(), chat({"route": {"/chat/admin": {"rate_limit": "2/s"}}}), None),
        (shop(table=HEADER), chat({"route": {"/chat": HEADER}}), None),
    ],
)
def test_finds_the_requests_that_a_key_does_not_reach(first, second, taken):
    assert ["".join(key.taken) for key in find(first, second)] == ([taken] if taken else [])


@pytest.mark.wording
@pytest.mark.parametrize(
    ("path", "table", "advice"),
    [
        ("/chat/admin", LIMIT, 'copy it to the table route."/chat/admin" of chat'),
        ("/chat", LIMIT, "copy it to the service chat"),
        ("/chat", REDIRECT, 'copy it to the table route."/chat" of chat'),
    ],
)
def test_the_notice_advises_a_copy(path, table, advice):
    (key,) = find(shop(path, table), chat())
    assert key.describe().endswith(advice)


@pytest.mark.parametrize(
    ("before", "subjects", "count"),
    [
        ([], ["shop", "chat"], 1),
        ([chat()], ["shop"], 1),
        ([shop()], ["chat"], 1),
        ([shop(table=HEADER)], ["shop", "chat"], 1),
        ([shop(), chat(LIMIT)], [], 1),
        ([shop(), chat(shop().options)], ["chat"], 1),
        ([shop(), chat()], ["shop"], 1),
        ([shop(), chat()], ["chat"], 1),
        ([shop(), chat()], ["blog"], 0),
    ],
)
def test_a_plan_warns_once_whichever_service_it_changes(before, subjects, count):
    assert len([*check_route_tables(before, [shop(), chat()], subjects)]) == count


def test_the_loader_warns_of_the_services_of_one_file():
    first = {"command": "shop", "route": {"/chat/admin": LIMIT}}
    second = {"command": "chat", "path": "/chat"}

    for keys, count in (({}, 1), (LIMIT, 0)):
        notices = []
        load_configuration({}, None, {}, notices, {"service": {"shop": first, "chat": second | keys}})
        assert len(notices) == count
