"""Private paths in any spelling, read by servers that decode and resolve paths in different ways."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from loadbalancer.config.settings import Settings
from loadbalancer.proxy.message.private_paths import PrivatePaths
from tests.support.proxy.path_readers import ENCODED, READERS

PREFIXES = (b"/cluster", b"/a/b")
PRIVATE = PrivatePaths(["/cluster", "/a/b/"])


PIECES = st.sampled_from([*"/abx.;\\#", "//", "..", "cluster", ";v=1", *ENCODED])


@given(st.lists(PIECES, max_size=9).map(lambda pieces: ("/" + "".join(pieces)).encode()))
def test_covers_every_server_interpretation(path: bytes) -> None:
    reached = {
        reader(path)
        for reader in READERS
        if any((reader(path) + b"/").startswith(prefix + b"/") for prefix in PREFIXES)
    }
    if reached:
        assert PRIVATE.covers(path), reached
        assert PRIVATE.covers(path + b"?q=/x")


@pytest.mark.parametrize(
    "path",
    [
        *(b"/cluster%3Fx", b"/cluster%23x", b"/cluster%09", b"/cluster%20", b"/%09cluster", b"/cluster#x"),
        *(b"/clus%0d%0ater/members", b"/cluster%253Fx", b"//host/cluster", b"/%2Fhost/a/b", b"/%5Chost/a/b"),
        b"/;\\x/cluster",
    ],
)
def test_covers_url_parser_interpretations(path: bytes) -> None:
    assert PRIVATE.covers(path)


@given(st.lists(st.sampled_from(["clusters", "x", "a", "c", "C", "cluste", "A"]), max_size=5))
def test_allows_similar_paths(segments: list[str]) -> None:
    assert not PRIVATE.covers(("/" + "/".join(segments)).encode())


@pytest.mark.parametrize(
    "path", [b"/", b"*", b"/Clusters", b"/x/cluster", b"/a/%43", b"/a/c/../d", b"/?/cluster", b""]
)
def test_other_paths_are_not_private(path: bytes) -> None:
    assert not PRIVATE.covers(path)


@pytest.mark.parametrize("path", [b"/Cluster", b"/CLUSTER/members", b"/a/%42", b"//A/b"])
def test_covers_applications_that_ignore_case(path: bytes) -> None:
    assert PRIVATE.covers(path)
    assert PrivatePaths(["/clusTer", "/A/B"]).covers(path)


def test_limits_decoding_rounds() -> None:
    path = b"/cluster".replace(b"c", b"%" + b"25" * 1000 + b"63")
    assert not PRIVATE.covers(path)


def test_members_path_parent_is_private() -> None:
    both = PrivatePaths.from_options(["/admin"], "/cluster/members")
    assert both is not None
    assert both.covers(b"/cluster/gossip")
    assert both.covers(b"/admin")
    alone = PrivatePaths.from_options([], "/members")
    assert alone is not None
    assert alone.covers(b"/members")
    assert not alone.covers(b"/")
    assert PrivatePaths.from_options([]) is None


@pytest.mark.parametrize(
    "path",
    [
        "/members?x=1",
        "/cluster/members?y=a/b",
        "/%63luster/m",
        "/x/../cluster/m",
        "/",
        "//members",
        "members",
    ],
)
def test_rejects_unsafe_members_path(path: str) -> None:
    with pytest.raises(ValidationError) as raised:
        Settings.model_validate({"members_path": path})
    assert [(error["loc"], error["input"]) for error in raised.value.errors()] == [(("members_path",), path)]


@pytest.mark.parametrize("path", ["", "/members", "/cluster/members", "/cluster/members/"])
def test_members_path_is_private_without_hiding_others(path: str) -> None:
    settings = Settings.model_validate({"members_path": path})
    private = PrivatePaths.from_options(settings.private, settings.members_path)
    assert (private is not None and private.covers(path.encode())) is bool(path)
    for other in (b"/a%20b", b"/a;v=1", b"/a//b", b"/.well-known/x"):
        assert private is None or not private.covers(other)


def test_rejection_omits_query() -> None:
    refusal = PRIVATE.get_rejection(b"/cluster/x?token=secret")
    assert refusal is not None
    assert refusal.status == 404
    assert "/cluster/x" in str(refusal)
    assert "secret" not in str(refusal)
