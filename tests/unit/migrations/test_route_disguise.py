"""Only what the disguise of route tables has added is taken away."""

import pytest

from loadbalancer.migrations.route_disguise import migrate_service_message, reveal_routes

PROTECTED = {"allow": ["10.0.0.1"]}


@pytest.mark.parametrize(
    ("path", "table", "entry", "stays_private"),
    [
        ("/admin", PROTECTED, "/admin", False),
        ("/admin", {"redirect": "/"}, "/admin", True),
        ("/admin/index.php", PROTECTED, "/admin", False),
        ("/admin/users.php", PROTECTED, "/admin", True),
        ("/admin/index.css", PROTECTED, "/admin", True),
        ("/admin.html", PROTECTED, "/admin", False),
        ("/admin.css", PROTECTED, "/admin", True),
        ("/admin/.html", PROTECTED, "/admin/", True),
    ],
)
def test_a_path_is_opened_only_if_a_route_protects_it(path, table, entry, stays_private):
    options = reveal_routes({"route": {path: table}, "private": [entry], "private_for_routes": [entry]})
    assert options.get("private", []) == ([entry] if stays_private else [])


def test_a_route_without_a_redirect_gets_no_fragment():
    assert reveal_routes({"route": {"/a": PROTECTED, "/a#b": {}}}) == {"route": {"/a": PROTECTED}}


def test_options_without_a_disguise_keep_their_order():
    options = {"route": {"/admin": PROTECTED}, "private": ["/internal"]}
    assert list(reveal_routes(options).items()) == list(options.items())


def test_a_message_without_route_tables_stays_as_it_is():
    assert migrate_service_message({"name": "shop"}) == {"name": "shop"}
