"""The names that `--exclude` accepts, and the data that a backup lacks."""

import pytest

from loadbalancer.artifacts.backup.format import DataArchive, DataSegment, ExternalData
from loadbalancer.artifacts.backup.selection import ServiceData, list_lacking, resolve_exclusions
from loadbalancer.artifacts.uploads import compute_blob
from loadbalancer.errors import BadRequestError

DECLARED = [
    ServiceData("shop", ExternalData(kind="persistent path", name="media", location="/shop/media")),
    ServiceData("blog", ExternalData(kind="persistent path", name="media", location="/blog/media")),
    ServiceData("blog", ExternalData(kind="persistent path", name="cache", location="/blog/cache")),
    ServiceData("db", ExternalData(kind="volume", name="db-data", location="db-data")),
]


@pytest.mark.parametrize(
    ("name", "location"), [("shop:media", "/shop/media"), ("cache/", "/blog/cache"), ("db-data", "db-data")]
)
def test_a_name_selects_one_location(name: str, location: str) -> None:
    assert resolve_exclusions(DECLARED, [name]) == {location}


@pytest.mark.parametrize("name", ["media", "db", "", "/", "shop:cache"])
def test_an_ambiguous_or_unknown_name_is_refused(name: str) -> None:
    with pytest.raises(BadRequestError, match="blog:media"):
        resolve_exclusions(DECLARED, [name])


def test_data_that_is_absent_or_partial_is_lacking() -> None:
    segments = (DataSegment(**dict(compute_blob([b"members"])), offset=0),)
    archives = {
        "/shop/media": DataArchive(number=0, segments=segments),
        "/blog/media": DataArchive(number=1, segments=segments, omitted=("locked",)),
    }
    assert list_lacking(DECLARED, archives) == DECLARED[1:]
