"""A replica that is sick while the JSON file in its first argument exists.

The page /page/NUMBER?SECONDS takes that long, even if its client leaves. The path /bad always gives 500. The
second argument is the number of requests, including heartbeats, that are handled at once, or 0 for no limit.
The event stream /events stays open, and costs nothing. /tokens/NUMBER?SECONDS streams events for that long,
once it has one of eight slots, as in a language model server. No fault affects either stream,
or the empty files below /static/. /block?SECONDS blocks the event loop for that long.

The file's keys are:

- `replicas`: the numbers of the replicas that are affected. The default is all.
- `heartbeat`, `status`: the status of heartbeats, and of pages.
- `stuck_every`: pages whose number is a multiple of this get no response.
- `slowdown`: the factor by which pages take longer.
- `pause_every`: the seconds from one pause of 1 s to the next. The replicas take turns from `started_at` on.
- `blocks_start`: a new process exits, as if its database were down. No other key affects a new process.
"""

import asyncio
import json
import os
import sys
import time
from contextlib import closing, nullcontext, suppress
from pathlib import Path

FAULT_FILE = Path(sys.argv[1])
WORKERS = int(sys.argv[2])
NUMBER = int(os.environ["SERVER_ID"].rpartition("-")[2])
IS_REPLACEMENT = FAULT_FILE.exists()
TOKEN_SECONDS = 0.25
EVENT_STREAM_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nX-Accel-Buffering: no\r\n"

workers = asyncio.Semaphore(WORKERS) if WORKERS else nullcontext()
token_slots = asyncio.Semaphore(8)


def read_fault():
    try:
        fault = json.loads(FAULT_FILE.read_text())
    except FileNotFoundError:
        return {}
    return fault if NUMBER in fault.get("replicas", [NUMBER]) else {}


async def handle(target):
    fault = {} if IS_REPLACEMENT else read_fault()
    async with workers:
        status = await work(target, fault)

    if period := fault.get("pause_every"):
        seconds_into_period = (time.time() - fault["started_at"] + NUMBER * period / 3) % period
        await asyncio.sleep(max(0, 1 - seconds_into_period))
    return status


async def work(target, fault):
    if target == b"/bad":
        return 500
    if target.startswith(b"/static/"):
        return 200
    if target.startswith(b"/block?"):
        time.sleep(float(target.partition(b"?")[2]))  # noqa: ASYNC251 - blocking is the purpose
        return 200
    if not target.startswith(b"/page/"):
        return fault.get("heartbeat", 200)
    if "status" in fault:
        return fault["status"]

    page, _, seconds = target.removeprefix(b"/page/").partition(b"?")
    is_stuck = "stuck_every" in fault and int(page) % fault["stuck_every"] == 0
    await asyncio.sleep(900 if is_stuck else float(seconds) * fault.get("slowdown", 1))
    return 200


async def stream_tokens(target, reader, writer, is_chunked):
    def send(data):
        writer.write(b"%x\r\n%b\r\n" % (len(data), data) if is_chunked else data)

    # A model server sends the head at once, even if the request has to wait.
    writer.write(EVENT_STREAM_HEAD + (b"Transfer-Encoding: chunked\r\n\r\n" if is_chunked else b"\r\n"))

    async with token_slots:
        for _ in range(round(float(target.partition(b"?")[2]) / TOKEN_SECONDS)):
            if reader.at_eof() or writer.is_closing():
                raise EOFError
            send(b"data: token\n\n")
            await asyncio.sleep(TOKEN_SECONDS)
    send(b"")


async def serve(reader, writer):
    with closing(writer), suppress(OSError, EOFError):
        while True:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            if head.startswith(b"get /events "):
                writer.write(EVENT_STREAM_HEAD + b"\r\n:\n")
                await reader.read()
                return

            target = head.split()[1]
            if target.startswith(b"/tokens/"):
                await stream_tokens(target, reader, writer, is_chunked=b"http/1.0" not in head)
            else:
                writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % await handle(target))

            if b"connection: close" in head or b"http/1.0" in head:
                return


async def main():
    if read_fault().get("blocks_start"):
        sys.exit("the database is down")

    server = await asyncio.start_server(serve, "127.0.0.1", int(os.environ["PORT"]), backlog=1024)
    await server.serve_forever()


asyncio.run(main())
