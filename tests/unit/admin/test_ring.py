"""`/lb/ring` reports each replica's share, and where a key is routed."""

import math
import random
from typing import Any

import pytest
from quart import Quart

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ErrorCode
from loadbalancer.fleet import ring_history
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.platform.service.builder import build_service
from loadbalancer.routing.snapshot import Snapshot, snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.admin.rig import create_admin
from tests.support.assertions import assert_mentions
from tests.support.fleet.fakes import (
    FakeBackend,
    FakeEventRecorder,
    make_options,
    make_service,
    wait_until,
)


def make_app(
    policy: str = "consistent-hash", ring: str = "classic", replicas: int = 3
) -> tuple[Quart, Snapshot]:
    service, _ = make_service(FakeBackend())
    upstreams = [Upstream(f"Server-{number}", number, "a", 1) for number in range(1, replicas + 1)]
    snapshot = snapshot_maker(policy, ring, 1.25, random.Random(1))(upstreams)
    service.pool.publisher.publish(snapshot)
    return create_admin(
        service, ServiceMetrics(), EventStream(), None, policy=policy, hash_on="path", load_factor=1.25
    ), snapshot


async def get_ring(app: Quart, query: str = "") -> Any:
    answer = await app.test_client().get(f"/lb/ring{query}")
    assert answer.status_code == 200, await answer.get_data(as_text=True)
    return (await answer.get_json())["message"]


@pytest.mark.parametrize("ring", ["classic", "default"])
async def test_reports_shares_and_cells(ring: str) -> None:
    app, snapshot = make_app(ring=ring)
    report = await get_ring(app, "?cells=256")
    assert snapshot.ring is not None
    exact = snapshot.ring.slot_share()
    assert [each["share"] for each in report["replicas"]] == [float(exact[number]) for number in (1, 2, 3)]
    slots = snapshot.ring.slots
    assert report["cells"] == [snapshot.ring.slot_owner(cell * slots // 256) for cell in range(256)]
    assert report["peak_to_mean"] == pytest.approx(snapshot.ring.peak_to_mean)
    assert report["key"] is None


@pytest.mark.parametrize("key", ["abc", "", "/ä ö?", "17", "\u20ac"])
async def test_key_lookup_matches_routing(key: str) -> None:
    app, snapshot = make_app()
    client = app.test_client()
    response = await client.get("/lb/ring", query_string={"key": key})
    place = (await response.get_json())["message"]["key"]
    request = snapshot.policy.pick(key.encode().decode("latin-1"))
    assert request is not None
    assert place["order"][0] == place["goes_to"] == request.hostname
    assert sorted(place["order"]) == ["Server-1", "Server-2", "Server-3"]
    for _ in range(9):
        request.acquire()
    response = await client.get("/lb/ring", query_string={"key": key})
    full = (await response.get_json())["message"]["key"]
    assert full["order"] == place["order"]
    assert full["goes_to"] == place["order"][1], "the owner is full"


async def test_no_shares_without_ring_or_replicas() -> None:
    report = await get_ring(make_app(policy="round-robin")[0], "?key=a&cells=10")
    assert (report["ring"], report["key"], report["cells"], report["peak_to_mean"]) == (None, None, [], None)
    assert [each["share"] for each in report["replicas"]] == [None, None, None]
    empty = await get_ring(make_app(replicas=0)[0], "?key=a&cells=10")
    assert (empty["key"]["order"], empty["key"]["goes_to"], empty["cells"]) == ([], None, [])


async def test_paused_ring_routes_nowhere() -> None:
    _, snapshot = make_app()
    assert snapshot.ring is not None
    paused = snapshot.pause(1.0)
    assert paused.ring is snapshot.ring
    assert paused.policy.pick("a") is None


@pytest.mark.parametrize(
    ("query", "code", "values"),
    [
        ("?x=1", ErrorCode.UNKNOWN_OPTION, ["x"]),
        ("?cells=1&cells=2", ErrorCode.DUPLICATE_PARAMETER, ["cells"]),
        ("?cells=2001", ErrorCode.INVALID_PARAMETER, ["cells"]),
        ("?cells=-1", ErrorCode.INVALID_PARAMETER, ["cells"]),
        ("?cells=1_0", ErrorCode.INVALID_PARAMETER, ["cells"]),
        ("?cells=%C2%B2", ErrorCode.INVALID_PARAMETER, ["cells"]),
        ("?key=" + "x" * 4097, ErrorCode.INVALID_PARAMETER, ["key"]),
    ],
)
async def test_rejects_invalid_query(query: str, code: ErrorCode, values: list[str]) -> None:
    response = await make_app()[0].test_client().get(f"/lb/ring{query}")
    assert response.status_code == 400
    assert response.headers[ERROR_CODE_HEADER] == code
    assert_mentions((await response.get_json())["message"], *values)


@pytest.mark.parametrize(("ring", "arc_count"), [("classic", 27), ("default", 0)])
async def test_details_list_the_arcs_of_a_small_ring_and_around_a_key(ring: str, arc_count: int) -> None:
    report = await get_ring(make_app(ring=ring)[0], "?details=true&key=alice")
    key, slots = report["key"], report["slots"]

    assert len(report["arcs"]) == arc_count
    assert int(key["hash"]) % slots == key["slot"]
    (own,) = [arc for arc in key["arcs"] if (arc["slot"] - key["slot"]) % slots < arc["length"]]
    assert f"Server-{own['number']}" == key["order"][0]


async def test_details_list_the_latest_changes_but_not_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ring_history, "MERGE_SECONDS", math.inf)
    backend = FakeBackend()
    options = PoolOptions(
        snapshot_maker("consistent-hash", "classic", 1.25, random.Random(1)), replicas=3, capacity=5
    )
    service = build_service(backend, backend, FakeEventRecorder(), make_options(options))
    app = create_admin(service, ServiceMetrics(), EventStream(), None)
    await service.open()
    try:
        await wait_until(lambda: len(service.pool.snapshot.upstreams) == 3, 60)
        await service.pool.add(1, ["blue"])
        await service.pool.add(1, ["green"])  # Quick steps in one direction are one change.
        (added,) = (await get_ring(app, "?details=true"))["changes"]
        await service.pool.remove(2, ["blue", "green"])
        first, removed = (await get_ring(app, "?details=true"))["changes"]
    finally:
        await service.close()

    assert first == added
    assert added["joined"] == removed["left"] == {"4": "blue", "5": "green"}
    assert added["share"] == removed["share"] > 0
    assert added["modulo_share"] == 0.8
    assert {transfer["target"] for transfer in added["transfers"]} == {4, 5}


async def test_shares_and_moved_keys_follow_weights() -> None:
    service, _ = make_service(FakeBackend())
    service.pool.ring_history.start()
    app = create_admin(service, ServiceMetrics(), EventStream(), None)
    make_snapshot = snapshot_maker("consistent-hash", "default", 1.25, random.Random(1))

    for weights in ([1, 1, 1], [1, 1, 8], [1, 1]):
        upstreams = [Upstream(f"S{n}", n, "a", 1, weight) for n, weight in enumerate(weights, 1)]
        service.pool.publisher.publish(make_snapshot(upstreams))
        report = await get_ring(app, "?details=true&key=a")

        shares = [replica["share"] for replica in report["replicas"]]
        assert shares == pytest.approx([weight / sum(weights) for weight in weights], abs=0.01)

    assert report["changes"][-1]["share"] == pytest.approx(0.8, abs=0.01)
