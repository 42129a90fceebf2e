"""The patterns of `private`, compared with what servers make of a path."""

import re

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from loadbalancer.proxy.message.private_paths import PrivatePaths
from loadbalancer.proxy.message.strip_prefix import StripPrefix
from tests.support.proxy.path_readers import ENCODED, READERS


@pytest.mark.parametrize(
    ("entry", "blocked", "public"),
    [
        ("/admin/*", "/admin /admin/ /ADMIN/a/b", "/ /administrator"),
        ("/admin/**/", "/admin /admin/a", "/a/admin"),
        ("/admin*", "/admin /admins/a //admins /a/../admins", "/a/admin /a//admin"),
        ("/u/*/pdf", "/u/7/pdf/a /u/a%2Fb/%70df /u//pdf /u/.//pdf /u/;a/pdf", "/u/7 /u/7/8/pdf /u/7/pdfs"),
        ("/*.sql", "/a.sql /a/b.sql.sql /a;b.sql /a%23b.sq%6c /a%3Bb.sq%6c;c", "/a.sqlite /asql /?a.sql"),
        ("/*~", "/a~ /a/b~", "/~a"),
        ("/data/*.sql", "/data/a.sql /data/a/b.sql", "/a.sql"),
        ("/**/a/b", "/a/b /a/a/b/c", "/a/c/b"),
        ("/.*", "/.env /%2egit/config", "/ /a /./a /a/../b"),
        ("/*", "/*", "/ /a"),
        ("/**/*", "/**/*", "/a/b"),
    ],
)
def test_a_pattern_blocks_its_matches_and_nothing_else(entry, blocked, public):
    private = PrivatePaths([entry])
    assert [
        path for path in f"{blocked} {public}".split() if private.covers(path.encode())
    ] == blocked.split()


MEANINGS = {
    "/a/*": rb"/a",
    "/a*b": rb"/a[^/]*b",
    "/a/*/b": rb"/a/[^/]+/b",
    "/*.b": rb".*\.b",
    "/**/a/b": rb".*/a/b",
}
NOISE = st.lists(st.sampled_from([*"/abx.;\\#", "//", "/./", "/x/../", *ENCODED]), max_size=2).map("".join)


@seed(1)
@given(st.sampled_from(["/{}a{}/x{}/{}b", "/{}a{}b{}{}", "/{}x{}.{}b{}"]), NOISE, NOISE, NOISE, NOISE)
def test_no_spelling_of_a_blocked_path_passes(template, first, second, third, fourth):
    path = template.format(first, second, third, fourth).encode()
    for entry, meaning in MEANINGS.items():
        if any(re.match(meaning + rb"(/|\Z)", reader(path), re.DOTALL) for reader in READERS):
            assert PrivatePaths([entry]).covers(path), entry


def test_a_star_may_stand_for_the_stripped_prefix():
    private = PrivatePaths(["/a*/internal"], StripPrefix("/api"))
    assert private.covers(b"/api//host/internal")
    assert not private.covers(b"/api/public")


def test_a_star_below_the_stripped_prefix_does_not_stand_for_it():
    private = PrivatePaths(["/api/*/export"], StripPrefix("/api"))
    assert private.covers(b"/api/7/export")
    assert not private.covers(b"/api/export")


def test_a_long_path_with_too_many_readings_is_blocked():
    private, start = PrivatePaths(["/*.sql"]), b"//a\\b/%252541;c/d%23e"
    assert private.covers(start + b"/x" * 8000)
    assert not private.covers(start)
    assert not private.covers(b"/a%2Fb" * 2000)


def test_many_stars_do_not_backtrack():
    """With backtracking, neither call would ever return."""
    assert not PrivatePaths(["/" + "a*" * 20 + "b"]).covers(b"/" + b"a" * 8000)
    assert not PrivatePaths(["/**/a" * 20 + "/b"]).covers(b"/a" * 4000)


@pytest.mark.parametrize(
    ("entry", "blocked", "public"),
    [
        ("/admin", "/admin.json /admin%2Ejson /ADMIN.csv/a", "/admins.json /a/admin.json"),
        ("/admin/*", "/admin.json", "/admins"),
        ("/u/*/pdf", "/u/7/pdf.json", "/u/7.json"),
        ("/admin/**", "/admin /admin/a.json", "/admin.json"),
        ("/a/index.php", "/a/index.php.bak", "/a /a/ /a/index"),
        ("/a.html", "/a.html", "/a"),
    ],
)
def test_an_entry_blocks_its_extensions_but_not_the_other_names_of_a_page(entry, blocked, public):
    private = PrivatePaths.from_options([entry])
    assert [
        path for path in f"{blocked} {public}".split() if private.covers(path.encode())
    ] == blocked.split()
