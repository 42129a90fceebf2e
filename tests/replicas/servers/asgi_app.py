"""The application for ASGI servers."""

import asyncio
import os
from pathlib import Path
from typing import Any

JOURNAL = Path(os.environ["JOURNAL"])
STREAM_HEADERS = [(b"content-type", b"text/event-stream"), (b"x-accel-buffering", b"no")]


async def receive_upload(entry: Path, receive: Any) -> bytes:
    await asyncio.to_thread(entry.touch)

    size = 0
    message: dict[str, Any] = {"more_body": True}
    while message.get("more_body"):
        message = await receive()
        size += len(message.get("body", b""))

    result = b"error" if message["type"] == "http.disconnect" else b"%d" % size
    await asyncio.to_thread(entry.write_bytes, result)
    return result


async def send_events(signal: Path, send: Any) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": STREAM_HEADERS})
    await send({"type": "http.response.body", "body": b"data: 1\n\n", "more_body": True})
    while not await asyncio.to_thread(signal.exists):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await send({"type": "http.response.body", "body": b"data: 2\n\n"})


async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "text": f"te: {dict(scope['headers'])[b'te'].decode()}"})
    if scope["type"] != "http":
        return

    path = scope["path"]
    file = JOURNAL / scope["query_string"].decode()
    if path == "/stream":
        await send_events(file, send)
        return

    body = b"ok"
    if path == "/upload":
        body = await receive_upload(file, receive)
    elif path == "/download":
        body = bytes(16_000_000)

    status = 403 if path == "/early" else 200
    headers = [(b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
