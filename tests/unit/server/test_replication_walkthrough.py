"""The replication walkthrough quotes the current code, and a short RPC takes one HTTP request."""

import ast
import re
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from server.cluster.endpoints import endpoint
from server.cluster.http_transport import MAX_INLINE_REPLY_BYTES, HttpNodeEnvironment
from server.cluster.node import Node

ROOT = Path(__file__).parents[3]


@pytest.mark.wording
def test_manual_quotes_current_code() -> None:
    page = (ROOT / "docs/learning/replication-walkthrough.md").read_text()
    steps = re.findall(r"\(\.\./\.\./(\S+)\), `(\w+)`:\s+```python\n(.*?)```", page, re.DOTALL)
    assert len(steps) == 15
    for file, name, quoted in steps:
        source = (ROOT / file).read_text()
        (function,) = (
            node
            for node in ast.walk(ast.parse(source))
            if getattr(node, "name", "") == name and not isinstance(node, ast.alias)
        )
        assert " ".join(quoted.split()) in " ".join(str(ast.get_source_segment(source, function)).split())


@dataclass(frozen=True)
class Say:
    length: int


class Speaker(Node):
    @endpoint(Say)
    def say(self, message: Say, sender: str) -> str:
        return "x" * message.length


@pytest.mark.parametrize(("length", "requests"), [(1, 1), (MAX_INLINE_REPLY_BYTES, 2)])
async def test_short_response_is_piggybacked(length: int, requests: int) -> None:
    a, b = (HttpNodeEnvironment(id, "token", Speaker) for id in "ab")
    seen: list[str] = []

    def served(transport: HttpNodeEnvironment) -> RawTestServer:
        async def take(request: web.BaseRequest) -> web.Response:
            seen.append(transport.id)
            return web.Response(body=transport.deliver(await request.read()))

        return RawTestServer(take)

    async with served(a) as at_a, served(b) as at_b:
        await a.set_peers({"b": f"127.0.0.1:{at_b.port}"})
        await b.set_peers({"a": f"127.0.0.1:{at_a.port}"})
        assert len(await a.node.ask("b", Say(length), 60)) == length
        await a.close()
        await b.close()
    assert len(seen) == requests
