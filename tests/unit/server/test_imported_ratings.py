"""A replica says so if joining the others discards the ratings of its file."""

import pytest

from server.log_codes import LogCode
from server.ratings.imported import ImportedRatings

ROWS = [("ann", "1", 8), ("ann", "2", 4), ("bob", "1", 6)]


@pytest.mark.parametrize(
    ("own", "peer", "warns"),
    [
        (ROWS, [], True),
        (ROWS, [("ann", "1", 2), ("ann", "2", 2)], True),
        (ROWS, ROWS[1:], False),
        ([], ROWS, False),
    ],
    ids=["no file", "another file", "a deleted rating", "no own file"],
)
def test_joining_replica_warns_once_about_a_discarded_file(caplog, own, peer, warns):
    ratings, snapshot = ImportedRatings(own), ImportedRatings(peer).dump()
    ratings.load(snapshot)
    ratings.load(snapshot)

    assert ratings.dump() == snapshot
    assert [record.code for record in caplog.records] == [LogCode.RATINGS_FILE_IGNORED] * warns
