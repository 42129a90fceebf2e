"""Which mounts of a new version can hide the files of an old replica."""

import pytest

from loadbalancer.config.values.mounts import list_added_mounts


@pytest.mark.parametrize(
    ("before", "after", "targets"),
    [
        ([], ["rows:/data", "/srv/media:/media/"], ["/data", "/media"]),
        (["/data"], ["rows:/data"], ["/data"]),
        (["rows:/data/rows"], ["all:/data"], ["/data"]),
        (["rows:/data"], ["rows:/data"], []),
        (["rows:/data"], ["other:/data", "media:/data/media"], []),
        ([], ["/data", "rows:/rows:ro", "/var/run/docker.sock:/var/run/docker.sock"], []),
    ],
)
def test_added_mounts(before: list[str], after: list[str], targets: list[str]) -> None:
    assert [mount.target for mount in list_added_mounts(before, after)] == targets
