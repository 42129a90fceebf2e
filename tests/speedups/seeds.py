"""Inputs for the checks: valid messages, messages at the limits of the C code, and mutations of both."""

from collections.abc import Iterator
from random import Random

from hpack import Encoder

BLOCK_SEPARATOR = b"\x80|\x80"
"""Separates the header blocks of one connection within an input."""

REQUEST_LINES = [
    *(b"%b /a?b=c HTTP/1.1" % method for method in b"GET POST HEAD PUT DELETE PATCH OPTIONS".split()),
    *(b"GET /lb/health HTTP/1.1", b"GET / HTTP/1.1", b"GET /a HTTP/1.0", b"TRACE / HTTP/1.1"),
]
STATUS_LINES = [
    *(b"HTTP/1.1 200 OK", b"HTTP/1.1 204 ", b"HTTP/1.1 304 Not Modified", b"HTTP/1.1 408 Late"),
    *(b"HTTP/1.1 599 \xe4\t", b"HTTP/1.1 103 Early Hints", b"HTTP/1.0 200 OK", b"HTTP/1.1 200"),
]
HEADER_LINES = [
    *(b"Host: a", b"host:  b:80 ", b"Connection: keep-alive", b"Connection: close", b"Connection: x-a, te"),
    *(b"X-A: 1", b"TE: trailers", b"Content-Length: 2", b"content-length: 0", b"Content_Length: 3"),
    *(b"Content-Length: 999999999", b"Content-Length: 4294967298", b"Content-Length: 002"),
    *(b"Transfer-Encoding: chunked", b"Transfer-Encoding: gzip, chunked", b"Upgrade: websocket"),
    *(b"Connection: upgrade", b"Expect: 100-continue", b"X-Forwarded-For: 10.0.0.1", b"X_Real_IP: 1"),
    *(b"Forwarded: for=a", b"X-Request-Id: 7", b"tracestate: a=1", b"Script-Name: /", b"Max-Forwards: 0"),
    *(b"Authorization: Bearer abc", b"Authorization: NTLM abc", b"Proxy-Authorization: a, Negotiate"),
    *(b"Idempotency-Key: 1", b"Idempotency-Key: ", b"Keep-Alive: timeout=5", b"Proxy-Connection: close"),
    *(b"Cookie: a=b; c=\xe4", b"Accept: text/html,*/*;q=0.8", b"Accept-Encoding: gzip, deflate", b"Empty:"),
    *(b"Date: x", b"Content-Type: text/event-stream", b"Content-Type: text/html", b"X-Pad: \t a \t"),
    *(b"WWW-Authenticate: Negotiate", b"WWW-Authenticate: Basic", b"Access-Control-Allow-Origin: *"),
]
MUTATIONS = [b"", b"\r\n", *(bytes([byte]) for byte in b"\0\t\n\r\x1f :,_#09\x3f\x7f\x80\xff")]


def make_head(rng: Random) -> bytes:
    start = rng.choice([rng.choice(REQUEST_LINES) + b"\r\nHost: a", rng.choice(STATUS_LINES)])
    lines = rng.choices(HEADER_LINES, k=rng.randrange(5))
    lines.append(rng.choice([b"Content-Length: 2", b"X-%d: 1" % rng.randrange(10_000)]))
    return b"\r\n".join([start, *lines, b"", rng.choice([b"", b"ok"])])


def make_header_blocks(rng: Random) -> bytes:
    encoder, blocks = Encoder(), []
    for _ in range(rng.randrange(1, 5)):
        if rng.random() < 0.3:
            encoder.header_table_size = rng.choice([0, 100, 4096, 4097])
        fields = [line.lower().partition(b": ")[::2] for line in rng.choices(HEADER_LINES, k=4)]
        fields.append((b":path", rng.randbytes(rng.choice([0, 1, 2, 7, 8, 9, 130]))))
        blocks.append(encoder.encode(fields * rng.randrange(1, 3), huffman=rng.random() < 0.7))
    return BLOCK_SEPARATOR.join(blocks)


def make_valid_inputs(rng: Random, count: int) -> Iterator[bytes]:
    for _ in range(count):
        yield rng.choice([make_head, make_head, make_head, make_header_blocks])(rng)


def make_boundary_inputs() -> Iterator[bytes]:
    """Yield inputs on both sides of each buffer size and table size in the C code."""
    for start in (b"GET / HTTP/1.1\r\nHost: a\r\n", b"HTTP/1.1 200 OK\r\n"):
        yield from (start + b"n" * size + b": 1\r\n\r\n" for size in (30, 31, 32, 61, 62, 63, 127, 300))
        yield from (start + b"Connection: " + b"c" * size + b"\r\n\r\n" for size in range(478, 502))
        yield from (start + b"a:\r\n" * count + b"\r\n" for count in (98, 99, 100, 127, 128, 129))
    yield from (b"HTTP/1.1 200 " + b"r" * size + b"\r\n\r\n" for size in range(496, 501))
    yield from (b"/a?b=c", b"\n" * 64, b"a\n" * 64 + b"a", b"HTTP/\n" * 8, b"a:" + b"v" * 16_600)
    yield from (b"\na: 1\r" * 9, b"\na:\na: 1\r", b"\na: \t", b"\n:\r", b"\na: 1\r\na: 2")
    full_table = Encoder().encode([(b"%d" % number, b"") for number in range(130)])
    for index in (b"\xbe", b"\xfe", b"\xff\x00", b"\xff\x35", b"\xff\x36", b"\xff\xff\xff\xff\xff\x7f"):
        yield full_table + BLOCK_SEPARATOR + index
    for size in (4062, 4063, 4064):  # An entry of 4096 bytes just fits the table.
        yield Encoder().encode([(b"a", b"v" * size)], huffman=False) + BLOCK_SEPARATOR + b"\xbe"
    yield Encoder().encode([(bytes(range(256)), b"0" * 64)])  # the longest and the shortest Huffman codes


def mutate(rng: Random, data: bytes) -> bytes:
    for _ in range(rng.choice([0, 0, 1, 1, 2])):
        at = rng.randrange(len(data) + 1)
        inserted = rng.choice(MUTATIONS) if rng.random() < 0.7 else rng.randbytes(1)
        data = data[:at] + inserted + data[at + rng.randrange(2) :]
    return data


def make_exhaustive_inputs() -> Iterator[bytes]:
    """Yield every truncation of a few messages, and every byte value in each part of them."""
    request = b"GET /a HTTP/1.1\r\nHost: a\r\nConnection: te\r\nContent-Length: 2\r\nA: 0123456789\r\n\r\n"
    response = b"HTTP/1.1 200 OK\r\nConnection: te\r\nContent-Length: 2\r\nA: 0123456789\r\n\r\nok"
    block = Encoder().encode([(b":path", b"/a?b=c"), (b"name", b"\xff" * 50)])
    for message in (request, response, block):
        yield from (message[:size] for size in range(len(message) + 1))
    for message, parts in ((request, b"a H|te\r|2\r|A:|: 0|3456|9\r"), (response, b"00 |OK|te\r|2\r")):
        for at in map(message.index, parts.split(b"|")):
            yield from (message[:at] + bytes([byte]) + message[at + 1 :] for byte in range(256))
    for byte in range(256):
        yield from (b"/%c" % byte, b"%c\x01a\x01b" % byte, b"\x04\x81%c" % byte, b"\x04\x82%c\xff" % byte)
