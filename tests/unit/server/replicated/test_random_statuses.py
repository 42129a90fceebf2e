"""Random statuses follow their seed, and leave the service usable."""

from itertools import islice
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from server.replicated import random_statuses
from server.replicated.random_statuses import change_statuses, draw_statuses


def draw(seed, hostname):
    return list(islice(draw_statuses(seed, hostname), 50))


def test_series_depends_on_the_seed_and_the_replica():
    assert draw(0, "a") == draw(0, "a")
    assert draw(0, "a") not in (draw(1, "a"), draw(0, "b"))
    assert {status for _, status in draw(0, "a")} == {"active", "overloaded", "offline"}


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        ("active", "overloaded", "offline"),
        ("active", "offline", "active"),
        ("active", None, "active"),
        ("cut off", "active", "cut off"),
    ],
)
@pytest.mark.virtual_time
async def test_replica_goes_offline_unless_it_is_the_last_or_cut_off(monkeypatch, own, other, expected):
    monkeypatch.setattr(random_statuses, "draw_statuses", lambda *_: [(0, "offline")])
    rows = [{"replica": "a", "status": own}, {"replica": "b", "status": other}]
    node = SimpleNamespace(status=own)
    service = SimpleNamespace(server_id="a", joined_node=node, query_statuses=AsyncMock(return_value=rows))

    await change_statuses(service, 1)
    assert node.status == expected
