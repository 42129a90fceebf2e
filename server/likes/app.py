"""HTTP API of the `likes` service.

- `POST /likes/TOPIC` adds a like, and responds with 201 once `FAULTS` + 1 replicas have it. `FAULTS` is the
  configured number of replica failures to tolerate.
- `DELETE /likes/TOPIC` removes a like, or responds with 409 if there is none.
- `GET /likes/TOPIC` returns one count, and `GET /likes` returns the top topics.
- `GET /likes/TOPIC/stream` streams the count as server-sent events.
"""

import asyncio
from collections.abc import AsyncIterator
from heapq import nlargest
from pathlib import Path

import msgspec
from quart import Quart, Response, request

from server.likes.value import LIKE, MAX_TOPIC_LENGTH, MAX_TOPICS, UNLIKE, Likes
from server.rejection import RequestRejectedError, validate_text
from server.replicated.inspection import Inspector
from server.replicated.node import ReplicatedNode, UnderReplicatedError
from server.replicated.responses import UnrepeatableUpdateError, json_response
from server.replicated.service import ReplicatedService
from server.replicated.sessions import IDEMPOTENCY_KEY_HEADER, CausalSessions
from server.replicated.settings import load_settings
from server.replicated.web import make_app

PAGE_PATH = Path(__file__).with_name("page.html")
LABEL_COOKIE = "likes-label"
MAX_LISTED_TOPICS = 100
"""Maximum number of topics that `GET /likes` returns."""
STREAM_MIN_INTERVAL_SECONDS = 0.05
"""Minimum seconds between two events of a stream."""
STREAM_KEEP_ALIVE_SECONDS = 15.0
"""Seconds without an event after which a stream sends a comment, to detect a closed connection."""
MAX_STREAMS = 1_000


def create_app(server_id: str) -> Quart:
    """Create the app from environment variables, or raise `ServiceConfigError` if one is invalid."""
    inspector = Inspector(("topic",), _count_likes, _render_update)
    service = ReplicatedService(server_id, load_settings(), Likes, "likes", inspector)
    app = make_app(service, PAGE_PATH)
    sessions = CausalSessions(app, service, LABEL_COOKIE)
    _add_like_routes(app, sessions)
    _add_stream_route(app, sessions)
    return app


def _get_likes(node: ReplicatedNode) -> Likes:
    value = node.replica.value
    assert isinstance(value, Likes)  # noqa: S101 - the service makes no other value
    return value


def _count_likes(node: ReplicatedNode, topic: str) -> int:
    return max(_get_likes(node).counts.get(topic, 0), 0)


def _render_update(update: list[str]) -> dict[str, object]:
    kind, topic = update
    return {"topic": topic, "change": 1 if kind == LIKE else -1}


def _validate_topic(topic: str) -> None:
    validate_text("a topic", topic, MAX_TOPIC_LENGTH)


def _build_update(node: ReplicatedNode, kind: str, topic: str) -> list[str]:
    """Return the update `[kind, topic]` for a like or an unlike.

    An unlike of a topic without likes is rejected with 409, and so is a new topic beyond `MAX_TOPICS`.
    Concurrent unlikes at different replicas can still make a counter negative, which is shown as 0.
    """
    value = _get_likes(node)
    pending = [record.update for record in node.replica.waiting(node.id)]
    if kind == UNLIKE:
        pending_delta = sum(
            1 if update_kind == LIKE else -1 for update_kind, update_topic in pending if update_topic == topic
        )
        if value.counts.get(topic, 0) + pending_delta <= 0:
            raise RequestRejectedError(409, f"there is no like of '{topic}' to take back")
    elif topic not in value.counts and len(value.counts) >= MAX_TOPICS:
        raise RequestRejectedError(409, f"there are {MAX_TOPICS:,} topics already")
    return [kind, topic]


def _add_like_routes(app: Quart, sessions: CausalSessions) -> None:
    async def change(kind: str, topic: str, status: int) -> Response:
        _validate_topic(topic)

        try:
            update = await sessions.update(topic, lambda node: _build_update(node, kind, topic))
        except UnderReplicatedError:
            # The load balancer treats every DELETE as idempotent, but each one removes another like.
            if IDEMPOTENCY_KEY_HEADER not in request.headers:
                raise UnrepeatableUpdateError from None
            raise

        if update != [kind, topic]:
            raise RequestRejectedError(422, "this Idempotency-Key belongs to another request")
        return json_response(
            {"topic": topic, "likes": _count_likes(await sessions.caught_up_node(), topic)}, status
        )

    @app.post("/likes/<topic>")
    async def like(topic: str) -> Response:
        return await change(LIKE, topic, 201)

    @app.delete("/likes/<topic>")
    async def unlike(topic: str) -> Response:
        return await change(UNLIKE, topic, 200)

    @app.get("/likes/<topic>")
    async def show(topic: str) -> Response:
        _validate_topic(topic)
        return json_response({"topic": topic, "likes": _count_likes(await sessions.caught_up_node(), topic)})

    @app.get("/likes")
    async def largest() -> Response:
        counts = _get_likes(await sessions.caught_up_node()).counts
        topics = nlargest(MAX_LISTED_TOPICS, ((count, topic) for topic, count in counts.items() if count > 0))
        rows = [{"topic": topic, "likes": count} for count, topic in topics]
        return json_response({"topics": rows, "count": len(counts)})


def _add_stream_route(app: Quart, sessions: CausalSessions) -> None:
    streams = 0

    async def events(node: ReplicatedNode, topic: str) -> AsyncIterator[bytes]:
        """Yield a server-sent event with the topic's like count, and another whenever the count changes."""
        nonlocal streams
        changed = asyncio.Event()
        watcher = changed.set
        node.watchers.add(watcher)
        streams += 1
        last_count = None
        try:
            while True:
                changed.clear()
                count = _count_likes(node, topic)
                if count != last_count:
                    data = msgspec.json.encode({"topic": topic, "likes": count})
                    yield b"event: likes\ndata: " + data + b"\n\n"
                    last_count = count
                await asyncio.sleep(STREAM_MIN_INTERVAL_SECONDS)
                try:
                    async with asyncio.timeout(STREAM_KEEP_ALIVE_SECONDS):
                        await changed.wait()
                except TimeoutError:
                    yield b":\n\n"
        finally:
            node.watchers.discard(watcher)
            streams -= 1

    @app.get("/likes/<topic>/stream")
    async def stream(topic: str) -> Response:
        _validate_topic(topic)
        if streams >= MAX_STREAMS:
            raise RequestRejectedError(503, f"this replica has {MAX_STREAMS:,} streams already")
        body = events(await sessions.caught_up_node(), topic)
        response = Response(body, 200, {"Cache-Control": "no-store"}, content_type="text/event-stream")
        response.timeout = None
        return response
