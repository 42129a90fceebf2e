"""Which changes get a warning about access, and when a command repeats it."""

import click
import pytest
from click.testing import CliRunner

from loadbalancer.api.findings import to_notes
from loadbalancer.cli.output.plan_notes import print_notes
from loadbalancer.config.access_controls import keep_stricter_access
from loadbalancer.config.notices import AccessNotice, to_plan_note
from loadbalancer.config.route_owners import RouteOwners
from loadbalancer.platform.plan.checks.access import check_moves, check_removed_access
from loadbalancer.platform.plan.effects import list_moves
from loadbalancer.platform.state.service_list import ServiceEntry
from tests.support.middleware_rig import ANN_ENTRY


@pytest.mark.parametrize(
    ("old", "new", "is_removed"),
    [
        ("/u/:id", "/u/*", False),
        ("/u/:id/x", "/u/*/x", False),
        ("/d.sql", "/*.sql", False),
        ("/a,/b", "/a /b", False),
        ("/metrics$", "/metrics", False),
        ("/o/x", "/o", False),
        ("/**/.git", "/**/.git /a", False),
        ("/a,/b", "/a", True),
        ("/*.sql", "/d.sql", True),
        ("/admin*", "/admin", True),
        ("/**/.git", "/.git /*/.git", True),
        ("/*/x", "/*", True),
        ("/o/*", "/o/x", True),
        ("/o", "", True),
    ],
)
def test_a_rewritten_private_path_is_not_removed(old, new, is_removed):
    running, wanted = {"private": [old]}, {"private": new.split()}

    assert any(check_removed_access("shop", running, wanted)) is is_removed
    assert old in keep_stricter_access(running, wanted)["private"]


@pytest.mark.parametrize(("prefixes", "is_removed"), [(["/api"], False), (["/api", "/"], True)])
def test_a_private_path_that_moves_below_the_route(prefixes, is_removed):
    notes = check_removed_access("shop", {"private": ["/a"]}, {"private": ["/api/a"]}, prefixes)
    assert any(notes) is is_removed


PASSWORD = {"basic_auth": [ANN_ENTRY]}


def make_entry(name, address, strip_path=False, **options):
    host, slash, path = address.partition("/")
    paths = (slash + path,) if path else ()
    hosts = (host,) if host else ()
    return ServiceEntry(name=name, hosts=hosts, paths=paths, strip_path=strip_path, options=options)


def list_warnings(before, after):
    notes = to_notes(check_moves(list_moves(RouteOwners(before), RouteOwners(after))))
    assert all(note["concerns_access"] and ANN_ENTRY[-20:] not in note["message"] for note in notes)
    return [note["message"] for note in notes]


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
    shop = make_entry("shop", protected, **PASSWORD)

    warnings = list_warnings([shop], [shop, make_entry("new", added)])
    assert [f" {opened} " in warning and "basic-auth" in warning for warning in warnings] == [True] * bool(
        opened
    )

    assert not list_warnings([shop], [shop, make_entry("new", added, **PASSWORD)])


def test_only_the_service_that_has_a_path_now_counts():
    shop, blog = make_entry("shop", "a.test", **PASSWORD), make_entry("blog", "a.test/blog")

    assert not list_warnings([shop, blog], [shop, blog, make_entry("feed", "a.test/blog/feed")])
    assert not list_warnings([], [shop, blog])


def test_a_path_that_its_protected_service_gives_up():
    shop, admin = make_entry("shop", "a.test"), make_entry("admin", "a.test/admin", allow=["192.0.2.1"])

    for after in (
        [shop],
        [shop, make_entry("admin", "a.test/staff", **admin.options.to_json())],
        [shop, make_entry("renamed", "a.test/admin")],
    ):
        (warning,) = list_warnings([shop, admin], after)
        assert "a.test/admin" in warning
        assert "allow" in warning

    assert not list_warnings([shop, admin], [])


@pytest.mark.parametrize(
    ("old", "new", "lost"),
    [
        ({"private": ["/api/x/raw", "/api/y"]}, {}, "(/api/x/raw)"),
        ({"private": ["/api"]}, {}, "(/api)"),
        ({"private": ["/**/.git"]}, {}, "(/**/.git)"),
        ({"private": ["/x/raw"], "strip_path": True}, {}, "(/api/x/raw)"),
        ({"members_path": "/api/x/members"}, {}, "(/api/x)"),
        ({"private": ["/api/y"]}, {}, None),
        ({"private": ["/api/x/raw"]}, {"private": ["/api/x"]}, None),
        ({"private": ["/api/x/raw"]}, {"private": ["/raw"], "strip_path": True}, None),
        ({"private": ["/api/x/*.sql"]}, {"private": ["/*.sql"], "strip_path": True}, None),
    ],
)
def test_only_the_private_paths_that_a_new_service_opens_are_named(old, new, lost):
    api = make_entry("api", "a.test/api", **old)

    warnings = list_warnings([api], [api, make_entry("new", "a.test/api/x", **new)])
    assert [lost in warning for warning in warnings] == [True] * bool(lost)


@pytest.mark.parametrize(
    ("path", "options", "is_opened"),
    [
        ("/app/admin", {}, True),
        ("/app/admin/users", {}, True),
        ("/app/Admin", {}, True),
        ("/app/admin.json", {}, True),
        ("/app", {}, True),
        ("/app", {"route": {"/app/other": PASSWORD}}, True),
        ("/app/administrator", {}, False),
        ("/app/admin", PASSWORD, False),
        ("/app", {"route": {"/app/admin": PASSWORD}}, False),
        ("/app/admin/users", {"route": {"/app/admin/users": PASSWORD}}, False),
    ],
)
def test_a_new_service_that_takes_the_path_of_a_route_table(path, options, is_opened):
    shop = make_entry("shop", "a.test", route={"/app/admin": PASSWORD, "/old": {"redirect": "/new"}})

    warnings = list_warnings([shop], [shop, make_entry("new", f"a.test{path}", **options)])
    assert ['route."/app/admin".basic-auth' in warning for warning in warnings] == [True] * is_opened


def test_a_route_table_can_replace_a_protected_service():
    before = [make_entry("shop", "a.test"), make_entry("admin", "a.test/admin", **PASSWORD)]

    assert not list_warnings(before, [make_entry("shop", "a.test", route={"/admin": PASSWORD})])
    assert list_warnings(before, [make_entry("shop", "a.test", route={"/admin/users": PASSWORD})])


@pytest.mark.parametrize(
    ("wanted", "removed"),
    [
        ({}, ['route."/admin".allow', 'route."/admin".basic-auth']),
        ({"route": {"/admin": PASSWORD}}, ['route."/admin".allow']),
        ({"route": {"/admin": PASSWORD}, "allow": ["192.0.2.1"]}, []),
    ],
)
def test_each_control_that_a_route_table_loses_is_named(wanted, removed):
    running = {"route": {"/admin": {"allow": ["192.0.2.1"], **PASSWORD}}}
    messages = [finding.message for finding in check_removed_access("shop", running, wanted)]

    assert len(messages) == len(removed)
    assert all(
        key in message and ANN_ENTRY[-20:] not in message
        for key, message in zip(removed, messages, strict=True)
    )


@pytest.mark.parametrize("err", [False, True])
@pytest.mark.parametrize(("progress", "expected"), [("", "other a b"), ("step\n", "other a b step a b")])
def test_warnings_are_repeated_in_order_and_only_after_other_output(progress, expected, err):
    @click.command()
    def up():
        print_notes(map(to_plan_note, [AccessNotice("a"), "other"]))
        print_notes(map(to_plan_note, [AccessNotice("a"), AccessNotice("b")]))
        click.echo(progress, nl=False, err=err)

    assert CliRunner().invoke(up).output.replace("warning:", "").split() == expected.split()
