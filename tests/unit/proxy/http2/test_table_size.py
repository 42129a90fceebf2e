"""Header blocks after the peer has lowered the size of the HPACK table (RFC 7541, section 4.2)."""

import pytest
from hpack.hpack import Decoder

from loadbalancer.proxy.http2.connection import Http2ConnectionState
from loadbalancer.proxy.http2.header_fields import encode_fields
from loadbalancer.proxy.message.raw_head import Header
from tests.support.proxy.http2_client import OK, REQUEST, make_client_state
from tests.support.proxy.http2_frames import (
    CONTINUATION,
    END_HEADERS,
    HEADERS,
    SETTINGS,
    frame,
    headers,
    make_server_state,
    setting,
)

HEADER_TABLE_SIZE = 1


def limit_table(*sizes: int) -> bytes:
    return frame(SETTINGS, payload=b"".join(setting(HEADER_TABLE_SIZE, size) for size in sizes))


def decode_output(state: Http2ConnectionState, table_limit: int) -> list[list[Header]]:
    """Decode the pending header blocks as a peer does that insists on its limit."""
    decoder = Decoder()
    decoder.max_allowed_table_size = table_limit
    output, _ = state.take_output(1 << 30)
    blocks = []
    block = b""
    while output:
        size = int.from_bytes(output[:3])
        assert size <= 16_384
        if output[3] in (HEADERS, CONTINUATION):
            block += output[9 : 9 + size]
            if output[4] & END_HEADERS:
                blocks.append(
                    [(bytes(name), bytes(value)) for name, value in decoder.decode(block, raw=True)]
                )
                block = b""
        output = output[9 + size :]
    return blocks


@pytest.mark.parametrize("sizes", [(0,), (4095,), (100, 65_536)])
def test_response_confirms_the_lowest_limit(sizes: tuple[int, ...]) -> None:
    server = make_server_state()
    (stream,) = server.receive(limit_table(*sizes) + headers(1), 0.0)
    stream.send(encode_fields(OK), b"", [])
    assert decode_output(server, min(sizes)) == [OK]


def test_request_that_is_already_queued_confirms_the_limit() -> None:
    client = make_client_state()
    client.open_stream(REQUEST)
    client.receive(limit_table(0))
    assert decode_output(client, 0) == [REQUEST]


def test_trailers_confirm_the_limit() -> None:
    server = make_server_state()
    (stream,) = server.receive(headers(1), 0.0)
    stream.send(encode_fields(OK), b"body", None)
    assert decode_output(server, 4096) == [OK]
    server.receive(limit_table(0), 0.0)
    stream.send(b"", b"", [(b"x-sum", b"4")])
    assert decode_output(server, 0) == [[(b"x-sum", b"4")]]


def test_update_does_not_overfill_a_frame() -> None:
    server = make_server_state()
    (stream,) = server.receive(limit_table(0) + headers(1), 0.0)
    fields = [(b":status", b"200"), (b"x-a", b"a" * 16_375)]
    assert len(encode_fields(fields)) == 16_384
    stream.send(encode_fields(fields), b"", [])
    assert decode_output(server, 0) == [fields]


def test_higher_limit_needs_no_update() -> None:
    server = make_server_state()
    (stream,) = server.receive(limit_table(65_536) + headers(1), 0.0)
    stream.send(encode_fields(OK), b"", [])
    assert server.take_output(1 << 30)[0].endswith(frame(HEADERS, 5, 1, encode_fields(OK)))
