"""Which paths a change opens, and which services are open inside a protected one."""

import pytest

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.platform.plan.access_map import AccessMap
from loadbalancer.platform.plan.effects import ServingService
from loadbalancer.platform.state.service_list import ServiceEntry
from tests.support.middleware_rig import ANN_ENTRY, make_user_entry
from tests.support.operations import count_operations

PASSWORD = {"basic_auth": [ANN_ENTRY]}
ALLOW = {"allow": ["192.0.2.1"]}
SSO = {"forward_auth": "service://auth/"}


def make(name, address, strip_path=False, **options):
    host, slash, path = address.partition("/")
    paths = (slash + path,) if path else ()
    hosts = (host,) if host else ()
    return ServiceEntry(name=name, hosts=hosts, paths=paths, strip_path=strip_path, options=options)


def make_map(entries):
    return AccessMap({entry.name: ServingService(entry) for entry in entries})


def list_opened(before, after):
    return [opening.address for opening in make_map(before).find_openings(make_map(after))]


def list_leaks(*entries):
    return [leak.address for leak in make_map(entries).find_leaks()]


# Changes


@pytest.mark.parametrize(
    ("old", "new", "opened"),
    [
        (PASSWORD, {}, "a.test"),
        (SSO, {"route": {"/admin": PASSWORD}}, "a.test"),
        ({"route": {"/admin": ALLOW}}, {"route": {"/admin/users": ALLOW}}, "a.test/admin"),
        ({"route": {"/admin": ALLOW}}, {"route": {"/admin": {"rate_limit": "1/s"}}}, "a.test/admin"),
        ({"route": {"/a/index.html": ALLOW}}, {"private": ["/a/index.html*"]}, "a.test/a"),
        ({"route": {"/a": ALLOW}}, {"route": {"/a.html": ALLOW}}, "a.test/a"),
        ({"private": ["/a"]}, PASSWORD, "a.test/a"),
        ({"members_path": "/cluster/members"}, {}, "a.test/cluster"),
        (PASSWORD, {"basic_auth": [make_user_entry("bob", "b")]}, None),
        (PASSWORD, SSO, None),
        (PASSWORD | ALLOW, ALLOW, None),
        (ALLOW, {"allow": ["192.0.0.0/8"]}, None),
        ({"route": {"/admin": ALLOW}}, PASSWORD, None),
        ({"route": {"/admin/users": ALLOW}}, {"route": {"/admin": PASSWORD}}, None),
        ({"route": {"/admin": ALLOW}}, {"private": ["/admin*"]}, None),
        ({"rate_limit": "1/s"}, {}, None),
    ],
)
def test_a_path_opens_with_its_last_protection_or_its_private_entry(old, new, opened):
    assert list_opened([make("a", "a.test", **old)], [make("a", "a.test", **new)]) == [opened] * bool(opened)


@pytest.mark.parametrize(
    ("old", "new", "is_opened"),
    [
        ("/u/:id", "/u/*", False),
        ("/u/:id/x", "/u/*/x", False),
        ("/d.sql", "/*.sql", False),
        ("/a,/b", "/a /b", False),
        ("/metrics$", "/metrics", False),
        ("/o/x", "/o", False),
        ("/o/*/x", "/o", False),
        ("/*/.git", "/**/.git", False),
        ("/a,/b", "/a", True),
        ("/*.sql", "/d.sql", True),
        ("/admin*", "/admin", True),
        ("/**/.git", "/.git /*/.git", True),
        ("/**/.git", "/*/**/.git", True),
        ("/*/x", "/*", True),
        ("/o/*", "/o/x", True),
        ("/o/*", "/o/**", True),
    ],
)
def test_a_rewritten_private_entry(old, new, is_opened):
    before, after = make("a", "a.test", private=[old]), make("a", "a.test", private=new.split())
    assert bool(list_opened([before], [after])) is is_opened


@pytest.mark.parametrize(
    ("old", "new", "opened"),
    [
        ({"private": ["/a"]}, {"private": ["/api/a"]}, []),
        ({"private": ["/a"], "strip_path": True}, {"private": ["/api/a"]}, []),
        ({"private": ["/api/a"], "strip_path": True}, {"private": ["/api/a"]}, []),
        ({"private": ["/a"], "strip_path": True}, {"private": ["/a"]}, ["a.test/api/a"]),
    ],
)
def test_a_private_entry_below_a_prefix(old, new, opened):
    assert list_opened([make("a", "a.test/api", **old)], [make("a", "a.test/api", **new)]) == opened


@pytest.mark.parametrize(
    ("protected", "added", "opened"),
    [
        ("a.test", "a.test/x", "a.test/x"),
        ("a.test/x", "a.test/x/y", "a.test/x/y"),
        ("*.a.test", "www.a.test", "www.a.test"),
        ("", "/x", "*/x"),
        ("/admin", "a.test", "a.test/admin"),
        ("a.test", "b.test/x", None),
        ("a.test", "/x", None),
        ("a.test/x", "a.test", None),
        ("a.test/x", "a.test/xy", None),
    ],
)
def test_a_new_service_that_takes_a_protected_path(protected, added, opened):
    shop = make("shop", protected, **PASSWORD)

    assert list_opened([shop], [shop, make("new", added)]) == [opened] * bool(opened)
    assert not list_opened([shop], [shop, make("new", added, **ALLOW)])


def test_a_path_that_its_protected_service_gives_up():
    shop, admin = make("shop", "a.test"), make("admin", "a.test/admin", **ALLOW)

    for after in ([], [make("admin", "a.test/staff", **ALLOW)], [make("renamed", "a.test/admin")]):
        assert list_opened([shop, admin], [shop, *after]) == ["a.test/admin"]

    assert not list_opened([shop, admin], [])
    assert not list_opened([shop, admin], [make("shop", "a.test", route={"/admin": PASSWORD})])


def test_a_service_does_not_cover_the_extensions_that_a_route_table_has():
    before = [make("shop", "a.test", route={"/admin": ALLOW})]
    after = [make("shop", "a.test"), make("admin", "a.test/admin", **ALLOW)]
    assert list_opened(before, after) == ["a.test/admin.*"]


@pytest.mark.parametrize(
    ("old", "new", "opened"),
    [
        ({"private": ["/api/x/raw", "/api/y"]}, {}, "/raw"),
        ({"private": ["/api"]}, {}, ""),
        ({"private": ["/**/.git"]}, {}, "/**/.git"),
        ({"private": ["/*/*/raw"]}, {}, "/raw"),
        ({"private": ["/x/raw"], "strip_path": True}, {}, "/raw"),
        ({"route": {"/API": ALLOW}}, {}, ""),
        ({"private": ["/api/y"]}, {}, None),
        ({"private": ["/api/x/raw"]}, {"private": ["/api/x"]}, None),
        ({"private": ["/api/x/raw"]}, {"private": ["/raw"], "strip_path": True}, None),
        ({"private": ["/api/x/*.sql"]}, {"private": ["/*.sql"], "strip_path": True}, None),
    ],
)
def test_a_new_service_opens_only_what_lies_below_its_path(old, new, opened):
    api = make("api", "a.test/api", **old)

    found = list_opened([api], [api, make("new", "a.test/api/x", **new)])
    assert found == ([] if opened is None else [f"a.test/api/x{opened}"])


# Leaks


@pytest.mark.parametrize(
    ("protected", "other", "leak"),
    [
        ("a.test", "a.test/x", "a.test/x"),
        ("a.test/x", "a.test/x/y", "a.test/x/y"),
        ("*.a.test", "www.a.test/x", "www.a.test/x"),
        ("", "a.test/x", "a.test/x"),
        ("", "/x", "*/x"),
        ("a.test", "", "*"),
        ("a.test", "/x", "*/x"),
        # These are two sites, or a public site with a protected part.
        ("a.test", "b.test/x", None),
        ("*.a.test", "www.a.test", None),
        ("", "a.test", None),
        ("/admin", "", None),
        ("a.test/admin", "a.test", None),
        ("a.test/admin", "", None),
        ("a.test/x", "a.test/xy", None),
    ],
)
def test_an_open_service_beside_a_protected_one(protected, other, leak):
    shop = make("shop", protected, **PASSWORD)
    assert list_leaks(shop, make("other", other)) == [leak] * bool(leak)

    for keys in (ALLOW, SSO, {"public": True}, {"protected_upstream_paths": ["/"]}):
        assert not list_leaks(shop, make("other", other, **keys))


@pytest.mark.parametrize(
    ("path", "options", "leak"),
    [
        ("/app/admin", {}, "/app/admin"),
        ("/app/admin/users", {}, "/app/admin/users"),
        ("/app/Admin", {}, "/app/Admin"),
        ("/app/admin.json", {}, "/app/admin.json"),
        ("/app", {}, "/app/admin"),
        ("/app", {"route": {"/app/other": PASSWORD}}, "/app/admin"),
        ("/app/administrator", {}, None),
        ("/old", {}, None),
        ("/hidden", {}, "/hidden"),
        ("/app", {"route": {"/app/admin": ALLOW}}, None),
        ("/app", {"protected_upstream_paths": ["/app/admin"]}, None),
    ],
)
def test_an_open_service_at_the_path_of_a_route_table(path, options, leak):
    tables = {"/app/admin": PASSWORD, "/old": {"redirect": "/new"}}
    shop = make("shop", "a.test", route=tables, private=["/hidden"])

    assert list_leaks(shop, make("other", f"a.test{path}", **options)) == [f"a.test{leak}"] * bool(leak)


def test_a_public_service_does_not_excuse_one_below_it():
    shop, hook = make("shop", "a.test", **PASSWORD), make("hook", "a.test/hook", public=True)
    assert list_leaks(shop, hook, make("other", "a.test/hook/x")) == ["a.test/hook/x"]


def test_only_the_service_that_forward_auth_names_is_exempt():
    services = (make("wiki", "a.test", **SSO), make("auth", "a.test/oauth2"), make("api", "a.test/api"))
    assert list_leaks(*services) == ["a.test/api"]


@pytest.mark.parametrize("spec", [ServiceSpec(), ServiceSpec(image="mail:1", has_web=False)])
def test_a_sample_or_a_worker_has_nothing_to_leak(spec):
    shop = ServingService(make("shop", "a.test", **PASSWORD))
    assert not any(AccessMap({"shop": shop, "other": ServingService(make("other", ""), spec)}).find_leaks())


@pytest.mark.parametrize("address", ["{}.test", "a.test/{}", "/{}"])
def test_the_work_grows_linearly_with_the_services(address):
    def count(size):
        site = make("site", "a.test", route={"/admin": ALLOW}, **PASSWORD)
        before = [site, *(make(f"s{n}", address.format(n), private=["/*.sql"], **ALLOW) for n in range(size))]
        after = [site, *(make(f"s{n}", address.format(n)) for n in range(size))]

        def work():
            assert len(list_opened(before, after)) == 2 * size
            list_leaks(*after)

        work()  # Fills the cache of regular expressions.
        return count_operations(work)

    assert count(40) < 4.4 * count(10)
