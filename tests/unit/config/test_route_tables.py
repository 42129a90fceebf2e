"""Loading route tables, and what the desired state does with them."""

import json
import tomllib

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.compose.reading.settings import read_settings
from loadbalancer.cli.project.lookup import merge_tables
from loadbalancer.config.access_controls import (
    add_dropped_access,
    keep_stricter_access,
    list_control_keys,
    list_stricter_controls,
    select_dropped_access,
)
from loadbalancer.config.diff import diff_part
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.options.route_tables import EMPTY_TABLE, RouteTableOptions, merge_route_edits
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.secret_paths import list_secret_paths
from loadbalancer.config.services import FileSource
from loadbalancer.config.settings import Settings
from loadbalancer.platform.state.service_list import ServiceEntry
from loadbalancer.platform.state.version_settings import VersionSettings
from loadbalancer.workers.messages import ServiceMessage
from tests.support.middleware_rig import ANN_ENTRY, make_user_entry

BOB_ENTRY = make_user_entry("bob", "b")
ANN, BOB = {"basic_auth": [ANN_ENTRY]}, {"basic_auth": [BOB_ENTRY]}
OFFICE = {"allow": ["10.0.0.0/8"]}
PREFLIGHT = {"skip_auth_preflight": True}


def load(text, notices=None):
    table = tomllib.loads(f'[service.shop]\ncommand = "shop"\n{text}')
    return load_configuration({}, None, {}, notices, table)


def routes(**tables):
    return {"route": {f"/{name}": table for name, table in tables.items()}}


@pytest.mark.parametrize(
    ("text", "code", "named"),
    [
        ('route."/a".response-timeout = 5', ErrorCode.MISPLACED_OPTION, "service's own table"),
        ('route."/a".static = "b"', ErrorCode.MISPLACED_OPTION, "response-header"),
        ('route."/a".max-body = 5', ErrorCode.MISPLACED_OPTION, "serve"),
        ('route."/a".upstream = "http://b"', ErrorCode.MISPLACED_OPTION, 'route."/a".upstream'),
        ('route."/a".alow = "::1"', ErrorCode.UNKNOWN_OPTION, "allow"),
        ('route."/a".allow = []', ErrorCode.EMPTY_ACCESS_CONTROL, "allow"),
        ('route."/a".basic-auth-file = ""', ErrorCode.EMPTY_ACCESS_CONTROL, "basic-auth-file"),
        ('route."/a".basic-auth-file = "missing"', ErrorCode.INVALID_OPTION, "missing"),
        ('route."/a".rate-burst = 5', ErrorCode.MISSING_OPTION, "rate-limit"),
        ('route."/a".response-header = "a"', ErrorCode.INVALID_OPTION, 'route."/a".response-header'),
        ('route."/a" = {}', ErrorCode.MISSING_OPTION, "/a"),
        ('route = "/a"', ErrorCode.INVALID_OPTION, "route"),
        ('route."/a/*".allow = "::1"', ErrorCode.INVALID_OPTION, "/a/*"),
        ('route."/a/*.php".allow = "::1"', ErrorCode.INVALID_OPTION, "such as /a,"),
        ('route."/*.php".allow = "::1"', ErrorCode.INVALID_OPTION, "`private`"),
        ('route.admin.allow = "::1"', ErrorCode.INVALID_OPTION, "admin"),
        ('route."".allow = "::1"', ErrorCode.INVALID_OPTION, "route"),
        ('route."/a/../b".allow = "::1"', ErrorCode.INVALID_OPTION, "/a/../b"),
        ('route."/%61".allow = "::1"', ErrorCode.INVALID_OPTION, "/%61"),
        ('route."/%61".redirect = "/b"', ErrorCode.INVALID_OPTION, "percent-encoded"),
        ('route."/a /b".redirect = "/c"', ErrorCode.INVALID_OPTION, "next to a slash"),
        ('route."/ a".redirect = "/c"', ErrorCode.INVALID_OPTION, "next to a slash"),
        ('route."ü".redirect = "/b"', ErrorCode.INVALID_OPTION, "'ü'"),
        ('route."/a/ü".allow = "::1"', ErrorCode.INVALID_OPTION, "the route /a,"),
        (
            'route."/a%20b" = {redirect = "/b", response-header = "A: b"}',
            ErrorCode.INVALID_OPTION,
            "could not protect",
        ),
        ('route."/ü".redirect = "/b"\nroute."/%c3%bc/".redirect = "/c"', ErrorCode.DUPLICATE_OPTION, "/ü"),
        ('route."/a".redirect = "/ü"', ErrorCode.INVALID_OPTION, "write /%C3%BC"),
        ('route."/lb/x".allow = "::1"', ErrorCode.RESERVED_PATH, "/lb/x"),
        ('route."/".allow = "::1"', ErrorCode.MISPLACED_OPTION, '"/"'),
        ('route."/a".allow = "::1"\nroute."/a/".allow = "::2"', ErrorCode.DUPLICATE_OPTION, "/a"),
        ('path = "/api"\nroute."/a".allow = "::1"', ErrorCode.CONFLICTING_OPTIONS, "/api"),
        (
            'path = ["/a", "/b"]\nstrip-path = true\nroute."/a/x".rate-limit = "1/s"',
            ErrorCode.CONFLICTING_OPTIONS,
            "strip-path",
        ),
        ('path = "/a"\nstrip-path = true\nroute."/a".allow = "::1"', ErrorCode.MISPLACED_OPTION, "/a"),
        (
            f'basic-auth = "{ANN_ENTRY}"\nroute."/a".basic-auth = "{BOB_ENTRY}"',
            ErrorCode.CONFLICTING_OPTIONS,
            "/a",
        ),
        (
            f'route."/A".basic-auth = "{ANN_ENTRY}"\nroute."/a.json".basic-auth = "{BOB_ENTRY}"',
            ErrorCode.CONFLICTING_OPTIONS,
            "/a.json",
        ),
        (
            f'route."/a" = {{basic-auth = "{ANN_ENTRY}", basic-auth-file = "users"}}',
            ErrorCode.CONFLICTING_OPTIONS,
            "basic-auth-file",
        ),
    ],
)
def test_refuses_a_route_that_cannot_work(text, code, named):
    with pytest.raises(SettingsError) as raised:
        load(text)
    assert (raised.value.code, named in str(raised.value)) == (code, True), raised.value


@pytest.mark.parametrize(
    "text", ['route."/index.php".rate-limit = "1/s"', 'route."/index.html".allow = "::1"']
)
def test_accepts_a_route_for_an_index_page(text):
    assert load(text).services[-1].settings.route


def test_no_error_quotes_a_password():
    with pytest.raises(SettingsError) as raised:
        load('route."/a".basic-auth = "ann:sesame"')
    assert "sesame" not in str(raised.value)


@pytest.mark.parametrize(
    "target",
    [
        "",
        "new",
        "//evil.test",
        "/\\evil.test",
        "/a\r\nb: c",
        "/a?b",
        "/$1",
        "/a/*",
        "/a/../b",
        "ftp://a/",
        "/a\n",
        "#a",
        "/a#",
        "/a#b#c",
        "/a#b\n",
    ],
)
def test_refuses_a_redirect_that_is_no_plain_path_or_url(target):
    with pytest.raises(SettingsError, match="redirect"):
        load(f'route."/old".redirect = {json.dumps(target)}')


@pytest.mark.parametrize(
    ("redirects", "is_loop"),
    [
        ({"/a": "/a"}, True),
        ({"/a": "/b", "/b": "/a"}, True),
        ({"/a": "/b/c", "/b": "/a"}, True),
        ({"/a": "/b", "/b/c": "/a/c"}, True),
        ({"/a": "https://shop.example/a"}, True),
        ({"/a": "https://SHOP.example:443/b", "/b": "http://www.shop.example:5000/a"}, True),
        ({"/": "https://shop.example"}, True),
        ({"/a": "/a#b"}, True),
        ({"/a/": "/b", "/b": "/a/"}, True),
        ({"/%C3%BC": "/%c3%bc"}, True),
        ({"/a/": "/a"}, False),
        ({"/a": "/a/"}, False),
        ({"/": "https://shop.example/a"}, False),
        ({"/a": "/b", "/b": "/c"}, False),
        ({"/a": "https://other.example/a"}, False),
        ({"/a": "https://shop.example:8443/a"}, False),
    ],
)
def test_refuses_only_redirects_that_loop(redirects, is_loop):
    text = 'host = "shop.example"\nredirect-host = "www.shop.example"\n'
    text += "".join(f'route."{path}".redirect = "{target}"\n' for path, target in redirects.items())
    if not is_loop:
        assert load(text).services[1].settings.route.keys() == redirects.keys()
        return

    with pytest.raises(SettingsError) as raised:
        load(text)
    assert raised.value.code is ErrorCode.REDIRECT_LOOP


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('route."/über uns".redirect = "/#a"', {"/%C3%BCber%20uns": {"redirect": "/#a"}}),
        ('route."/%c3%bc".redirect = "/a"', {"/%C3%BC": {"redirect": "/a"}}),
        ('route."/feed/".redirect = "/feed.xml"', {"/feed/": {"redirect": "/feed.xml"}}),
        ('route."/help/".redirect = "/help/"', {"/help": {"redirect": "/help/"}}),
        ('route."/".redirect = "/app"', {"/": {"redirect": "/app"}}),
        ('route."/a/".allow = "10.0.0.0/8"', {"/a": OFFICE}),
        ('route."/a/" = {allow = "10.0.0.0/8", redirect = "/b"}', {"/a": OFFICE, "/a/": {"redirect": "/b"}}),
    ],
)
def test_only_a_redirect_is_stored_under_a_slash_or_an_escape(text, expected):
    assert ServiceEntry.from_service(load(text).services[1]).options.to_json()["route"] == expected


@pytest.mark.parametrize(
    ("outer", "inner", "is_looser"),
    [
        ('allow = "10.0.0.0/8"', 'allow = "0.0.0.0/0"', True),
        ('allow = "10.0.0.0/8"', 'allow = ["10.0.0.1", "192.0.2.1"]', True),
        ('allow = "10.0.0.0/8"', 'allow = "10.1.0.0/16"', False),
        ('rate-limit = "3/m"', 'allow = "0.0.0.0/0"', False),
        ('rate-limit = "3/m"', 'rate-limit = "1000/m"', True),
        ('rate-limit = "60/m"', 'rate-limit = "50/s"', True),
        ('rate-limit = "60/m"', 'rate-limit = "60/m", rate-burst = 100', True),
        ('rate-limit = "60/m"', 'rate-limit = "50/s", rate-burst = 5', False),
        ('rate-limit = "60/m"', 'rate-limit = "60/m"', False),
        ('rate-limit = "10/s"', 'rate-limit = "1000/h"', False),
    ],
)
@pytest.mark.parametrize("place", ["", 'route."/a".', 'route."/other".'])
def test_warns_of_a_limit_that_is_looser_than_one_above_it(place, outer, inner, is_looser):
    notices = []
    load(f'{place}{outer}\nroute."/a/b" = {{{inner}}}', notices)

    assert sum('route."/a/b"' in notice for notice in notices) == (is_looser and "other" not in place)


def test_warns_of_a_parameter_in_the_path_and_of_an_admin_path():
    notices = []
    configuration = load('route."/users/:id".redirect = "/people"\nroute."/add".allow = "::1"', notices)
    assert sum("/users/:id" in notice for notice in notices) == 1
    assert [warning.is_unprotected for warning in configuration.warnings if "/add" in warning.message] == [
        True
    ]


def test_the_password_of_a_route_gives_skip_auth_preflight_an_effect():
    notices = []
    load(f'skip-auth-preflight = true\nroute."/a".basic-auth = "{ANN_ENTRY}"', notices)
    assert notices == []


def test_the_server_reads_the_users_file_of_its_own_routes_only(tmp_path):
    users = tmp_path / "users"
    users.write_text(ANN_ENTRY)
    configuration = load(f"route.'/a'.basic-auth-file = '{users}'")
    assert configuration.services[1].settings.route["/a"].basic_auth == (ANN_ENTRY,)
    assert ServiceEntry.from_service(configuration.services[1]).secret_files == [users]

    # The command line of release 1.12 sends the key as it is written, and uploads the file with the code.
    options = {"command": "shop", **routes(a={"basic-auth-file": str(users)})}
    request = ProjectRequest.model_validate({"services": {"shop": {"options": options}}})
    with pytest.raises(SettingsError, match="basic-auth-file"):
        list(load_project(request, Settings.model_validate({"backend": "process"})))
    assert list(list_secret_paths(options, tmp_path)) == [users]


@pytest.mark.parametrize(
    ("present", "restored", "expected"),
    [
        (routes(a=ANN), {}, routes(a=ANN)),
        ({}, routes(a=ANN), routes(a=ANN)),
        (routes(a=ANN), routes(a=OFFICE, b=BOB), routes(a=OFFICE | ANN, b=BOB)),
        (routes(a=ANN), routes(a=BOB), routes(a=ANN)),
        (routes(a={"basic_auth": [ANN_ENTRY, BOB_ENTRY]}), routes(a=BOB), routes(a=BOB)),
        (routes(a={"rate_limit": "1/s", "redirect": "/b"}), {}, {}),
        (routes(a=ANN), routes(a=BOB | {"basic_auth_file": "/old"}), routes(a=ANN)),
        (routes(a=ANN), routes(a=ANN) | PREFLIGHT, routes(a=ANN)),
        (routes(a=ANN), ANN | PREFLIGHT, routes(a=ANN) | ANN),
        (routes(a=ANN) | PREFLIGHT, {}, routes(a=ANN) | PREFLIGHT),
        (routes(a=ANN) | PREFLIGHT, routes(b=BOB), routes(a=ANN, b=BOB)),
    ],
)
def test_rollback_loosens_no_control_of_a_route(present, restored, expected):
    assert keep_stricter_access(present, restored) == expected
    assert list_stricter_controls(present, expected) == []


def test_rollback_restores_the_other_keys_of_a_route_and_names_what_it_keeps():
    old = RequestSettings(options=routes(my_page={"rate_limit": "1/s"}))
    present = RequestSettings(options=routes(my_page=ANN | {"answer_header": ["A: b"]}, c={"redirect": "/"}))

    kept = VersionSettings(effective=old).restore(present, (), restores_access=False)
    assert kept.effective.options.to_json() == routes(my_page={"rate_limit": "1/s"} | ANN)
    assert kept.kept_controls == ['route."/my_page".basic-auth']
    assert kept.restore(present, (), restores_access=True).effective == old


@pytest.mark.parametrize(
    ("current", "keys"),
    [
        ({}, ['route."/a/b".allow', 'route."/a/b".basic-auth']),
        (routes(a=BOB), ['route."/a/b".allow']),
        (OFFICE | routes(ab=ANN), ['route."/a/b".basic-auth']),
        ({"route": {"/a/b/c": ANN, "/a/b": {"allow": ["::1"]}}}, ['route."/a/b".basic-auth']),
    ],
)
def test_a_control_is_dropped_only_if_none_of_its_kind_covers_the_path(current, keys):
    earlier = {"route": {"/a/b": OFFICE | ANN | {"basic_auth_file": "/users"}}}
    dropped = select_dropped_access(current, earlier)
    assert list_control_keys(dropped) == keys
    assert select_dropped_access(add_dropped_access(current, dropped), earlier) == {}


def test_an_edit_of_one_key_leaves_the_other_keys_of_routes():
    active = routes(a=ANN | {"redirect": "/1"}, b=OFFICE, c={"rate_limit": "1/s", "rate_burst": 5})
    before = routes(a={"redirect": "/2"}, c={"rate_limit": "2/s"})
    after = routes(a={"redirect": "/3"}, c={"rate_limit": "3/s"})
    expected = routes(a=ANN | {"redirect": "/3"}, b=OFFICE, c={"rate_limit": "3/s"})

    entries = [ServiceEntry(name="shop", options=options) for options in (active, before, after)]
    assert entries[0].with_changes(*entries[1:]).options.to_json() == expected
    assert [*diff_part(*entries[1:])] == ['route."/a".redirect', 'route."/c".rate-limit']

    settings = [entry.request_settings for entry in entries]
    assert settings[0].with_edits(*settings[1:]).options.to_json() == expected
    assert diff_part(*settings[1:]) == diff_part(*entries[1:])


@pytest.mark.parametrize("field", RouteTableOptions.model_fields)
def test_no_key_of_a_route_is_lost_in_a_merge_or_a_comparison(field):
    tables = {"/a": EMPTY_TABLE.model_copy(update={field: "value"})}
    assert merge_route_edits({}, {}, tables) == tables
    assert len(diff_part(RequestSettings(), RequestSettings().with_options(route=tables))) == 1


def test_a_users_file_changes_only_the_routes_that_read_it():
    one, two = {"basic_auth_file": "/1"}, {"basic_auth_file": "/2"}
    current = routes(a=ANN | one, b=ANN | two)
    expected = routes(a=BOB | one, b=ANN | two)

    before, after = routes(a=BOB | one, b=ANN | one), routes(a=BOB | one, b=BOB | one)
    settings = [RequestSettings(options=options) for options in (current, before, after)]
    assert settings[0].with_edits(*settings[1:]).options.to_json() == expected
    assert settings[0].with_users_of(FileSource(("/1",)), [BOB_ENTRY]).options.to_json() == expected


def test_routes_are_stored_and_sent_as_configured():
    options = routes(a=ANN, b=OFFICE | {"redirect": "/#b"})
    entry = ServiceEntry(name="shop", options=options)
    for stored in (entry, entry.request_settings):
        assert json.loads(stored.model_dump_json(exclude_defaults=True))["options"] == options

    service = entry.build_settings(Settings.model_validate({}))
    for include_secrets in (False, True):
        message = ServiceMessage.from_service(service, include_secrets=include_secrets)
        received = ServiceMessage.model_validate_json(message.model_dump_json()).to_service(lambda same: same)
        assert (received.settings.route, received.settings.private) == (service.settings.route, ())


def test_a_compose_service_adds_to_the_shared_routes():
    own = routes(a={"rate-limit": "1/s"}, b={"redirect": "/"})
    model = {"services": {"web": {}}, "x-loadbalancer": {**routes(a=OFFICE), "service": {"web": own}}}
    expected = routes(a=OFFICE | {"rate_limit": "1/s"}, b={"redirect": "/"})
    assert read_settings(model, "web").options == expected


def test_a_destination_merges_only_routes_with_the_same_path():
    merged = merge_tables(routes(a_b=ANN, c=ANN), {"route": {"/a-b": BOB, "/c/": OFFICE}})
    assert merged == {"route": {"/a_b": ANN, "/a-b": BOB, "/c": ANN | OFFICE}}

    merged = merge_tables(routes(ü={"redirect": "/a"}), {"route": {"/%c3%bc": {"redirect": "/b"}}})
    assert merged == routes(ü={"redirect": "/b"})
