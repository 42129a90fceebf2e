"""A site that uses what browsers offer: many images, events, a WebSocket, an upload. Hypercorn serves it."""

import asyncio
import os
import struct
import zlib
from collections.abc import AsyncIterator

from hypercorn.asyncio import serve
from hypercorn.config import Config
from quart import Quart, Response, request, websocket

IMAGES = 100

PAGE = """<!doctype html><html lang="en"><meta charset="utf-8"><title>Browsing</title>
<link rel="icon" href="data:,">
<h1>Browsing</h1><div id="images"></div>
<script>
const images = document.getElementById("images");
for (let i = 0; i < %d; i++) { const one = new Image(); one.src = `/image/${i}`; images.append(one); }
function events() {
  return new Promise((done) => {
    const got = [], source = new EventSource("/events");
    source.onmessage = (event) => {
      got.push(event.data);
      if (got.length == 3) { source.close(); done(got); }
    };
  });
}
function talk() {
  return new Promise((done, fail) => {
    const socket = new WebSocket(location.origin.replace("http", "ws") + "/echo"), got = [];
    socket.onopen = () => socket.send("hello");
    socket.onmessage = (event) => { got.push(event.data); socket.close(4000, "bye"); };
    socket.onclose = (event) => done([...got, event.code]);
    socket.onerror = () => fail("the WebSocket is broken");
  });
}
function listen(size) {
  return new Promise((done) => {
    const socket = new WebSocket(`${location.origin.replace("http", "ws")}/farewell/${size}`), got = [];
    socket.onmessage = (event) => got.push(event.data.length);
    socket.onclose = (event) => done([...got, event.code]);
  });
}
function upload(size) {
  return new Promise((done, fail) => {
    const asked = new XMLHttpRequest(); let last = 0;
    asked.upload.onprogress = (event) => { last = event.loaded; };
    asked.onload = () => done([last, asked.responseText]);
    asked.onerror = () => fail("the upload is broken");
    asked.open("POST", "/upload"); asked.send(new Uint8Array(size));
  });
}
</script></html>"""

app = Quart(__name__)
app.config["MAX_CONTENT_LENGTH"] = None


def png(shade: int) -> bytes:
    """Return an image of one grey pixel."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">L", len(data)) + kind + data + struct.pack(">L", zlib.crc32(kind + data))

    head = chunk(b"IHDR", struct.pack(">LLBBBBB", 1, 1, 8, 0, 0, 0, 0))
    return (
        b"\x89PNG\r\n\x1a\n" + head + chunk(b"IDAT", zlib.compress(bytes((0, shade)))) + chunk(b"IEND", b"")
    )


@app.get("/")
async def page() -> str:
    return PAGE % IMAGES


@app.get("/image/<int:number>")
async def image(number: int) -> Response:
    return Response(png(number), content_type="image/png")


@app.get("/events")
async def events() -> Response:
    async def told() -> AsyncIterator[bytes]:
        for number in range(1000):
            yield b"data: %d\n\n" % number
            await asyncio.sleep(0.05)

    return Response(told(), content_type="text/event-stream")


@app.post("/upload")
async def upload() -> str:
    size = 0
    async for part in request.body:
        size += len(part)
    return str(size)


@app.websocket("/echo")
async def echo() -> None:
    while True:
        await websocket.send(await websocket.receive())


@app.websocket("/farewell/<int:size>")
async def farewell(size: int) -> None:
    # Random text stays long although Hypercorn compresses it.
    await websocket.send(os.urandom(size // 2).hex())
    await websocket.close(4001)


if __name__ == "__main__":
    config = Config()
    config.bind = [f"127.0.0.1:{os.environ['PORT']}"]
    asyncio.run(serve(app, config))
