"""Sends one request through the in-memory proxy."""

from dataclasses import dataclass

from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.message.raw_head import Header
from tests.support.proxy import http2_frames as frames
from tests.support.proxy.rig import ProxyRig


@dataclass
class Head:
    """A head: its target or its status, and its headers."""

    first: bytes
    fields: list[Header]

    @classmethod
    def parse(cls, data: bytes, *, http2: bool) -> "Head":
        if http2:
            (fields,) = frames.parse_frames(data.removeprefix(PREFACE)).heads[1]
            return cls(dict(fields).get(b":path", fields[0][1]), fields)
        line, *lines = data.partition(b"\r\n\r\n")[0].split(b"\r\n")
        parts = [line.partition(b": ") for line in lines]
        return cls(line.split()[1], [(name.lower(), value) for name, _, value in parts])

    def __getitem__(self, wanted: bytes) -> list[bytes]:
        return [value for name, value in self.fields if name == wanted]


async def exchange(
    lane: ProxyRig, source: str, http2: bool, target: bytes, sent: list[Header]
) -> tuple[Head | None, Head]:
    """Return the forwarded request, or None if there is none, and the response that the client receives."""
    client, h2c, asked = lane.connect_client(source), lane.upstreams[0].http2, None
    if http2:
        fields = [*frames.GET[:2], (b":path", target), frames.GET[3]]
        fields += [(name.lower(), value) for name, value in sent]
        client.send(PREFACE + frames.frame(frames.SETTINGS) + frames.headers(1, fields))
    else:
        lines = b"".join(b"%b: %b\r\n" % header for header in sent)
        client.send(b"GET %b HTTP/1.1\r\nHost: x\r\n%b\r\n" % (target, lines))
    await lane.settle()
    if lane.upstream_transports:
        replica = lane.upstream_transports.pop()
        answer = b"HTTP/1.1 204 No Content\r\nSession: 7\r\n\r\n"
        if h2c:
            answer = frames.headers(1, [(b":status", b"204"), (b"session", b"7")])
            replica.send(frames.frame(frames.SETTINGS))
            await lane.settle()
        asked = Head.parse(replica.written, http2=h2c)
        replica.send(answer)
        await lane.settle()
        replica.disconnect()
    client.disconnect()
    return asked, Head.parse(client.written, http2=http2)
