"""A replica for HTTP/1.1 and HTTP/2 that leaves the first request for each path waiting.

The replicas share the directory $CLAIMS. A later request gets as many bytes as its query asks for.
"""

import asyncio
import os
from pathlib import Path

from hypercorn.asyncio import serve
from hypercorn.config import Config


def is_first(path):
    try:
        Path(os.environ["CLAIMS"], path.strip("/")).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


async def app(scope, receive, send):
    if scope["type"] != "http":
        return

    if scope["path"] == "/never" or (scope["query_string"] and is_first(scope["path"])):
        while (await receive())["type"] != "http.disconnect":
            pass
        return

    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"x" * int(scope["query_string"] or 0)})


if __name__ == "__main__":
    config = Config()
    config.bind = [f"127.0.0.1:{os.environ['PORT']}"]
    asyncio.run(serve(app, config))
