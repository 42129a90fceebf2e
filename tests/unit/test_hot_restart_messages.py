"""The processes of a hot restart may be of different releases, so they skip what they do not know."""

import asyncio

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.hot_restart.messages import (
    Committed,
    DrainUpdate,
    Released,
    ReportOrCommitted,
    RequestReport,
    Serving,
    receive_message,
)
from loadbalancer.workers.messages import encode_message

COMMITTED = ReportOrCommitted(Committed())


async def receive(kind, data):
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    return await receive_message(reader, kind)


def test_committed_stays_the_empty_object():
    assert encode_message(Committed()) == b"{}\n"


@pytest.mark.parametrize(
    "unknown", [b'{"key": "secret"}', b'{"replicas": "secret"}', b'["secret"]', b"secret"]
)
@pytest.mark.parametrize(
    "known",
    [COMMITTED, Released(state_slot="5000"), DrainUpdate(expired=["a:1"]), Serving(address="a:1", key="k")],
    ids=lambda message: type(message).__name__,
)
async def test_an_unknown_message_is_logged_and_skipped(known, unknown):
    with capture_logs() as records:
        assert await receive(type(known), unknown + b"\n" + encode_message(known)) == known

    assert [record["code"] for record in records] == [LogCode.HOT_RESTART_MESSAGE_SKIPPED]
    assert "secret" not in str(records)


@pytest.mark.parametrize(
    ("kind", "data", "expected"),
    [
        (ReportOrCommitted, b'{"replicas": {}, "new": 1}\n', ReportOrCommitted(RequestReport(replicas={}))),
        (Released, b'{"serving": ["a:1"], "new": 1}\n', Released(serving=["a:1"])),
        (DrainUpdate, b'{"expired": [], "new": 1}\n', DrainUpdate()),
        (ReportOrCommitted, b'{"new": 1}\n', None),
        (ReportOrCommitted, b"{}", None),
    ],
)
async def test_unknown_fields_are_ignored_but_make_no_message(kind, data, expected):
    assert await receive(kind, data) == expected
