"""A server for HTTP/1.1 and h2c that records the credentials it gets. Its arguments are NAME and FILE.

It appends `NAME AUTHORIZATION` to FILE for each request below `/app`, and responds with the same line. The
path `/app/only/NAME` exists only on the server of that name.
"""

import asyncio
import os
import sys
from typing import Any

from hypercorn.asyncio import serve
from hypercorn.config import Config


async def app(scope: Any, _receive: Any, send: Any) -> None:
    if scope["type"] != "http":
        return
    name, file = sys.argv[1:]
    values = [value.decode() for header, value in scope["headers"] if header == b"authorization"]
    line = f"{name} {','.join(values) or 'none'}"
    if scope["path"].startswith("/app"):
        with open(file, "a") as record:  # noqa: ASYNC230
            print(line, file=record)
    is_missing = scope["path"].startswith("/app/only/") and scope["path"] != f"/app/only/{name}"
    await send({"type": "http.response.start", "status": 404 if is_missing else 200, "headers": []})
    await send({"type": "http.response.body", "body": line.encode()})


if __name__ == "__main__":
    config = Config()
    config.bind = [f"127.0.0.1:{os.environ['PORT']}"]
    config.loglevel = "ERROR"
    asyncio.run(serve(app, config))
