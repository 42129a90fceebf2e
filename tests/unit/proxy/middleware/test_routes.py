"""The controls, redirects and headers of routes, in the in-memory proxy."""

import asyncio
import random
import re
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import Settings
from loadbalancer.proxy.message.raw_head import get_header_values
from loadbalancer.proxy.middleware.chain import build_middleware_chain
from loadbalancer.proxy.middleware.route_tables import RouteScope
from loadbalancer.proxy.services.registry import RegisteredService
from loadbalancer.proxy.services.router import Router, ServiceRoute
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY, make_basic_auth_header, make_user_entry
from tests.support.proxy.path_readers import ENCODED, READERS
from tests.support.proxy.rig import CLIENT, proxy_rig
from tests.support.proxy.static_rig import FILES, HTML, static_rig

PASSWORD = {"basic_auth": [ANN_ENTRY]}
CLOSED = {"allow": ["10.0.0.1"]}
CACHED = {"answer_header": ["Cache-Control: public, max-age=60", "X-Route: yes"]}


@asynccontextmanager
async def echo_rig(root, **options):
    """Run a proxy whose replica responds with the request's head, and with 404 if its path has `missing`."""

    def attach(wire):
        def respond(head):
            status = 404 if b"missing" in head.partition(b"\r\n")[0] else 200
            response = b"HTTP/1.1 %d X\r\ncontent-length: %d\r\n\r\n%b" % (status, len(head), head)
            asyncio.get_running_loop().call_soon(wire.send, response)

        wire.on_write = respond

    async with static_rig(root, {}, replicas=1, **options) as proxy:
        proxy.rig.on_open = attach
        yield proxy


async def list_statuses(proxy, targets, headers=None):
    return [(await proxy.get(target, headers)).status for target in targets.split()]


PIECES = st.sampled_from([*"/abAx.;\\#", "//", "..", "/a", "/b", ".json", ";v=1", *ENCODED])


@seed(1)
@given(st.lists(PIECES, max_size=8).map(lambda pieces: ("/" + "".join(pieces)).encode()))
def test_a_control_covers_every_reading_of_its_path(path):
    for route in ("/a", "/a/b"):
        meaning = re.compile(rb"%b([/.]|\Z)" % route.encode(), re.IGNORECASE)
        if any(meaning.match(reader(path)) for reader in READERS):
            assert RouteScope(route, ()).covers(path), route
            assert RouteScope(f"/api{route}", ("/api",)).covers(b"/api" + path), route


@pytest.mark.parametrize(
    ("route", "covered", "public"),
    [
        ("/a/index.html", "/a /A/ //a/. /a/index /a/b/..", "/ /a/b /a//b /ab"),
        ("/index.php", "/ // /a/..", "/a /index"),
        ("/a.html", "/a /a/", "/ /a/b /a.css"),
        ("/a.sql", "/a.sql.gz", "/a"),
    ],
)
def test_a_control_covers_the_other_names_of_a_page(route, covered, public):
    paths = f"{covered} {public}".split()
    assert [path for path in paths if RouteScope(route, ()).covers(path.encode())] == covered.split()


def test_a_route_that_a_rollback_has_kept_covers_each_stripped_prefix():
    scope = RouteScope("/v1/admin", ("/v1", "/latest"))
    assert [scope.covers(path) for path in (b"/v1/admin", b"/latest/admin", b"/latest/a")] == [
        True,
        True,
        False,
    ]


async def test_a_control_applies_to_its_path_only(tmp_path):
    async with echo_rig(tmp_path, route={"/admin": CLOSED}) as proxy:
        closed = "/admin /admin/ /ADMIN/a //admin /%61dmin /admin.json /a/../admin /admin;a /admin?a"
        assert set(await list_statuses(proxy, closed)) == {403}
        assert set(await list_statuses(proxy, "/ /administrator /a/admin /a//b /?/admin")) == {200}
        assert proxy.rig.service.accounting.metrics.counters.rejections == {'route."/admin".allow': 9}


@pytest.mark.parametrize(
    ("control", "status"), [({"route": {"/api/adm": CLOSED}}, 403), ({"private": "/api/adm"}, 404)]
)
async def test_a_script_name_avoids_no_control(tmp_path, control, status):
    options = {"address": ServiceRoute("", "/api"), "strip_path": True, "trusted_proxies": CLIENT, **control}
    async with echo_rig(tmp_path, **options) as proxy:
        assert await list_statuses(proxy, "/api/adm /api//host/adm /api/x/adm") == [status, status, 200]
        assert await list_statuses(proxy, "/api/x/adm/a /api/x/a", {"SCRIPT_NAME": "/x"}) == [status, 200]


async def test_a_request_passes_the_service_and_every_route_above_it(tmp_path):
    bob = make_basic_auth_header("bob", "b")
    routes = {"/a": PASSWORD, "/a/b": CLOSED, "/a/c": {"allow": [CLIENT]}}
    async with echo_rig(tmp_path, basic_auth=[ANN_ENTRY, make_user_entry("bob", "b")], route=routes) as proxy:
        assert await list_statuses(proxy, "/ /a /a/b /a/c") == [401, 401, 403, 401]
        assert await list_statuses(proxy, "/ /a /a/b /a/c", bob) == [200, 401, 403, 401]
        assert await list_statuses(proxy, "/ /a /a/b /a/c", ANN_CREDENTIALS) == [200, 200, 403, 200]

        assert 'realm="default/a"' in (await proxy.get("/a", bob)).headers["WWW-Authenticate"]
        assert get_header_values((await proxy.get("/a", ANN_CREDENTIALS)).body, b"remote-user") == [b"ann"]


async def test_no_path_gets_a_forged_remote_user(tmp_path):
    forged = {"Remote-User": "root", "remote_user": "root", **ANN_CREDENTIALS}
    async with echo_rig(tmp_path, route={"/admin": PASSWORD}, skip_auth_preflight=True) as proxy:
        public, admin = [(await proxy.get(path, forged)).body for path in ("/", "/admin")]
        asking = {"Origin": "https://a", "Access-Control-Request-Method": "PUT", "Remote-User": "root"}
        preflight = await proxy.get("/admin", asking, "OPTIONS")

    assert preflight.status == 200
    assert b"root" not in public + admin + preflight.body
    assert [get_header_values(head, b"remote-user") for head in (public, admin)] == [[], [b"ann"]]
    assert [len(get_header_values(head, b"authorization")) for head in (public, admin)] == [0, 0]


async def test_a_request_that_a_route_rejects_uses_up_no_wider_limit(tmp_path):
    routes = {"/a": {"rate_limit": "3/h"}, "/a/login": {"rate_limit": "5/h", "rate_burst": 1}}
    async with echo_rig(tmp_path, rate_limit="4/h", route=routes) as proxy:
        assert await list_statuses(proxy, "/a/login /A/login /a//login.json") == [200, 429, 429]
        assert await list_statuses(proxy, "/a /a /a / /") == [200, 200, 429, 200, 429]


@pytest.mark.parametrize(
    ("target", "location"),
    [
        ("/old", "/new"),
        ("/old/", "/new/"),
        ("/old/a%20b?c=//d&e=%0d%0a", "/new/a%20b?c=//d&e=%0d%0a"),
        ("/old/far/a", "https://other.example/a"),
        ("/old/far?@evil.test", "https://other.example?@evil.test"),
        ("/en", "/"),
        ("/en/a", "/a"),
        ("/help?a", "/help/?a"),
        ("/own", "http://a/own/page"),
        *[(target, None) for target in ("/help/", "/help/a", "/own/page", "/older", "/OLD", "/old.json")],
        *[(f"/en/{rest}evil.test", None) for rest in ("/", "\\", "%2f", "%5C", "%09/", ".//", "a/..//")],
        ("/old/%0d%0aSet-Cookie:a", None),
        ("/old/far.evil.test", "/new/far.evil.test"),
    ],
)
async def test_a_redirect_leads_only_where_the_route_says(tmp_path, target, location):
    targets = {"/old": "/new", "/old/far": "https://other.example", "/en": "/", "/help": "/help/"}
    routes = {path: {"redirect": to} for path, to in {**targets, "/own": "http://a/own/page"}.items()}
    async with echo_rig(tmp_path, route=routes) as proxy:
        response = await proxy.get(target)
    assert (response.status, response.headers["Location"]) == (308 if location else 200, location)


@pytest.mark.parametrize(
    ("target", "location"),
    [
        ("/feed/", "/feed.xml"),
        ("/feed?a", "/feed.xml?a"),
        ("/feed/a", "/feed.xml/a"),
        ("/feed.xml", None),
        ("/docs/", "/docs"),
        ("/docs", None),
        ("/docs/a", None),
        ("/%C3%BCber%20uns", "/about"),
        ("/%c3%bcber%20uns/a%c3%a4?%c3", "/about/a%c3%a4?%c3"),
        ("/%C3%A4ber%20uns", None),
        ("/pricing", "/#pricing"),
        ("/pricing?a=1", "/?a=1#pricing"),
        ("/pricing/a?b", "/a?b#pricing"),
        ("/%C3%A4", "/%c3%a4/start"),
        ("/%c3%a4/start", None),
    ],
)
async def test_a_redirect_with_a_slash_an_escape_or_a_fragment(tmp_path, target, location):
    targets = {"/feed/": "/feed.xml", "/docs/": "/docs", "/pricing": "/#pricing"}
    targets |= {"/%C3%BCber%20uns": "/about", "/%C3%A4": "/%c3%a4/start"}
    async with echo_rig(tmp_path, route={path: {"redirect": to} for path, to in targets.items()}) as proxy:
        response = await proxy.get(target)
    assert (response.status, response.headers["Location"]) == (308 if location else 200, location)


async def test_a_route_with_a_slash_also_redirects_the_path_without_it(tmp_path):
    async with echo_rig(tmp_path, route={"/old/": {"redirect": "/new/"}}) as proxy:
        assert (await proxy.get("/old")).headers["Location"] == "/new/"


async def test_a_redirect_follows_the_controls_and_never_loops(tmp_path):
    routes = {"/a": {"redirect": "/b", **CLOSED}, "/c": {"redirect": "http://a/c"}}
    async with echo_rig(tmp_path, route=routes) as proxy:
        assert await list_statuses(proxy, "/a /c") == [403, 508]


async def test_headers_apply_only_to_certain_paths_and_cache_no_error(tmp_path):
    routes = {"/static/a": {"answer_header": ["X-Route: inner"]}, "/static": CACHED}
    async with echo_rig(tmp_path, answer_header=["X-Route: service"], route=routes) as proxy:
        for target, cache_control, marker in (
            ("/static/b?c", "public, max-age=60", "yes"),
            ("/static/a", "public, max-age=60", "inner"),
            ("/static/missing", None, "yes"),
            ("/static/../account", None, "service"),
            ("/static/%2e%2e/account", None, "service"),
            ("/statics", None, "service"),
        ):
            headers = (await proxy.get(target)).headers
            assert (headers["Cache-Control"], headers.get_all("X-Route")) == (cache_control, [marker]), target

        assert (await proxy.get("/static/a", {"Content-Length": "x"})).headers["X-Route"] == "service"


def policy(value, *others):
    return {"answer_header": [f"content-security-POLICY: {value}", *others]}


@pytest.mark.parametrize(
    ("target", "policies", "marker"),
    [
        ("/media/note.html", ["sandbox"], "media"),
        ("/media/a%2Fb%20c.png", ["sandbox"], "media"),
        ("/%6dedia/note.html", ["strict", "sandbox"], None),
        ("/MEDIA/note.html", ["strict", "sandbox"], None),
        ("/media/x%2F..%2Fnote.html", ["strict", "sandbox"], None),
        ("/media.html", ["strict"], None),
        ("/embed/a", ["loose"], None),
        ("/embed/..%2Findex.html", ["strict", "loose"], None),
        ("/media/open/a", [], "media"),
        ("/media/open/..%2Fnote.html", ["sandbox"], "media"),
        ("/docs/", ["strict", "page"], None),
        ("/docs/a", ["strict"], None),
    ],
)
async def test_an_uncertain_path_gets_a_policy_as_a_further_header(tmp_path, target, policies, marker):
    routes = {"/media": policy("sandbox", "X-Route: media"), "/media/open": policy("")}
    routes |= {"/embed": policy("loose"), "/docs/index.html": policy("page")}
    async with echo_rig(tmp_path, **policy("strict"), route=routes) as proxy:
        headers = (await proxy.get(target)).headers
    assert (headers.get_all("Content-Security-Policy", []), headers["X-Route"]) == (policies, marker)


async def test_no_route_removes_the_policy_that_another_has_added(tmp_path):
    routes = {"/a": policy("sandbox"), "/A/b": policy("")}
    async with echo_rig(tmp_path, route=routes) as proxy:
        assert (await proxy.get("/A/b/c")).headers.get_all("Content-Security-Policy") == ["sandbox"]


async def test_a_policy_follows_its_path_behind_a_stripped_prefix(tmp_path):
    options = {"address": ServiceRoute("", "/api"), "strip_path": True}
    async with echo_rig(tmp_path, route={"/api/media": policy("sandbox")}, **options) as proxy:
        responses = [await proxy.get(target) for target in ("/api//host/media/a", "/api/a")]
    assert [response.headers["Content-Security-Policy"] for response in responses] == ["sandbox", None]


@pytest.mark.parametrize(
    "options",
    [
        {"route": {"/a": CACHED | PASSWORD}},
        {"route": {"/a": {"allow": [CLIENT]}, "/a/b": CACHED}},
        {"route": {"/a": CACHED}, "allow": [CLIENT]},
        {"route": {"/a": PASSWORD}, **CACHED},
    ],
)
async def test_no_shared_cache_may_store_a_protected_response(tmp_path, options):
    async with echo_rig(tmp_path, **options) as proxy:
        response = await proxy.get("/a/b", ANN_CREDENTIALS)
    assert response.headers.get_all("Cache-Control") == ["private, max-age=60"]


async def test_no_other_name_of_a_static_file_avoids_its_route(tmp_path):
    files = {**FILES, "/report.html": b"report", "/docs/a.txt": b"a"}
    routes = dict.fromkeys(("/docs/index.html", "/report.html", "/admin"), PASSWORD)
    async with static_rig(tmp_path, files, route=routes) as proxy:
        assert await list_statuses(proxy, "/docs /docs/ /report /admin/x") == [401] * 4
        assert await list_statuses(proxy, "/ /docs/a.txt") == [200, 200]

        for target in ("/docs/index.html", "/admin/x"):
            response = await proxy.get(target, ANN_CREDENTIALS)
            assert (response.body, response.headers["Cache-Control"][:7]) == (files[target], "private")


async def test_a_page_gives_404_under_a_name_that_its_route_does_not_cover(tmp_path):
    async with static_rig(tmp_path, spa=True, route={"/index.html": PASSWORD}) as proxy:
        assert await list_statuses(proxy, "/ /dashboard /a.txt", HTML) == [401, 404, 200]


async def test_another_service_gets_no_spelling_of_a_protected_route():
    async with proxy_rig() as site, proxy_rig(route={"/shop/admin": CLOSED, "/shop/a": CACHED}) as shop:
        table = Router([(ServiceRoute(), site.service), (ServiceRoute("", "/shop"), shop.service)])
        assert table.find(b"a", b"/SHOP/admin") is None
        assert table.find(b"a", b"/SHOP/a") is site.service


async def test_a_chain_is_rebuilt_if_a_route_or_its_stripped_prefix_changes():
    def build(previous, control, strip_path=False):
        settings = Settings.model_validate({"route": {"/api/a": control}})
        return build_middleware_chain(ServiceSettings("shop", settings, (), ("/api",), strip_path), previous)

    chain = build(None, CLOSED)
    assert build(chain, CLOSED) is chain
    assert build(chain, PASSWORD) is not chain
    assert build(chain, CLOSED, strip_path=True) is not chain


async def test_a_route_follows_an_edit_of_only_strip_path():
    settings = Settings.model_validate({"route": {"/api/a": CLOSED}})
    service = ServiceSettings("shop", settings, (), ("/api",))
    registered = RegisteredService(service, ServiceMetrics(), random.Random(1))
    registered.update_settings(replace(service, strip_path=True))

    (scope,) = registered.get_proxied("/api", None).middleware.route_scopes
    assert scope.covers(b"/api//host/a")
