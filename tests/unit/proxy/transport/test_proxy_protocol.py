"""PROXY protocol versions 1 and 2: all specified forms, arbitrary bytes and arbitrary packet splits."""

import socket
import struct
from ipaddress import IPv4Address, IPv6Address

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from loadbalancer.proxy.transport.proxy_protocol import (
    MAX_HEADER_BYTES,
    MAX_V1_BYTES,
    ProxyHeader,
    ProxyProtocolError,
    parse_proxy_header,
)
from tests.support.fuzzing import mutated_messages

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
LOCAL, PROXY = 0x20, 0x21

PORTS = st.integers(0, 65535)


def v2_header(command: int, family: int, block: bytes) -> bytes:
    return SIGNATURE + bytes([command, family]) + struct.pack("!H", len(block)) + block


def tcp4(source: str, port: int, rest: bytes = b"") -> bytes:
    block = socket.inet_pton(socket.AF_INET, source) + bytes([192, 0, 2, 9]) + struct.pack("!HH", port, 443)
    return v2_header(PROXY, 0x11, block + rest)


def tcp6(source: str, port: int, rest: bytes = b"") -> bytes:
    block = socket.inet_pton(socket.AF_INET6, source) + bytes(16) + struct.pack("!HH", port, 443)
    return v2_header(PROXY, 0x21, block + rest)


VALID_HEADERS = [
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 56324 443\r\n", "192.0.2.1", 56324),
    (b"PROXY TCP4 255.255.255.255 255.255.255.255 65535 65535\r\n", "255.255.255.255", 65535),
    (b"PROXY TCP6 2001:db8::1 2001:db8::2 1 0\r\n", "2001:db8::1", 1),
    (b"PROXY TCP6 2001:DB8:0:0::1 ::1 1 0\r\n", "2001:db8::1", 1),
    (b"PROXY TCP6 ::ffff:192.0.2.1 ::1 1 0\r\n", "192.0.2.1", 1),
    (b"PROXY TCP6 %b %b 65535 65535\r\n" % ((b":".join([b"ffff"] * 8),) * 2), ":".join(["ffff"] * 8), 65535),
    (b"PROXY UNKNOWN\r\n", None, 0),
    (b"PROXY UNKNOWN %b %b 65535 65535\r\n" % ((b":".join([b"ffff"] * 8),) * 2), None, 0),
    (tcp4("192.0.2.1", 56324), "192.0.2.1", 56324),
    (tcp4("192.0.2.1", 56324, b"\x01\x00\x02h2"), "192.0.2.1", 56324),
    (tcp6("2001:db8::1", 7), "2001:db8::1", 7),
    (tcp6("::ffff:192.0.2.1", 7), "192.0.2.1", 7),
    (v2_header(LOCAL, 0x00, b""), None, 0),
    (v2_header(LOCAL, 0x11, b"whatever"), None, 0),
    (v2_header(LOCAL, 0xFF, b""), None, 0),
    (v2_header(PROXY, 0x00, b"whatever"), None, 0),
    (v2_header(PROXY, 0x12, bytes(12)), None, 0),
    (v2_header(PROXY, 0x31, bytes(216)), None, 0),
    (tcp4("192.0.2.1", 1, bytes(MAX_HEADER_BYTES - 28)), "192.0.2.1", 1),
]
CORPUS = [header for header, _, _ in VALID_HEADERS]

INVALID_HEADERS = [
    (b"GET / HTTP/1.1\r\n", "PROXY"),
    (b"\x16\x03\x01\x02\x00", "PROXY"),
    (b"\r\n\r\n\0\r\nQUIT\r", "PROXY"),
    (b"proxy TCP4 192.0.2.1 192.0.2.2 1 1\r\n", "PROXY"),
    (b"PROXY  TCP4 192.0.2.1 192.0.2.2 1 1\r\n", "TCP6"),
    (b"PROXY \r\n", "TCP6"),
    (b"PROXY TCP5 192.0.2.1 192.0.2.2 1 1\r\n", "TCP6"),
    (b"PROXY TCP4\r\n", ""),
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 1\r\n", ""),
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 1 \r\n", ""),
    (b"PROXY TCP4 192.0.2.1  192.0.2.2 1 1\r\n", ""),
    (b"PROXY TCP4 192.0.2 192.0.2.2 1 1\r\n", "IPv4"),
    (b"PROXY TCP4 192.0.2.01 192.0.2.2 1 1\r\n", "IPv4"),
    (b"PROXY TCP4 192.0.2.1 192.0.2.256 1 1\r\n", "IPv4"),
    (b"PROXY TCP4 ::1 ::1 1 1\r\n", "IPv4"),
    (b"PROXY TCP6 192.0.2.1 ::1 1 1\r\n", "IPv6"),
    (b"PROXY TCP6 fe80::1%eth0 ::1 1 1\r\n", "IPv6"),
    (b"PROXY TCP6 \xff ::1 1 1\r\n", "IPv6"),
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 65536 1\r\n", "port"),
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 01\r\n", "port"),
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 -1 1\r\n", "port"),
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 \r\n", "port"),
    (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 1\n\r\n", "port"),
    (b"PROXY UNKNOWN " + b"x" * MAX_V1_BYTES, str(MAX_V1_BYTES)),
    (b"PROXY UNKNOWN " + b"x" * (MAX_V1_BYTES - 15) + b"\r\n", str(MAX_V1_BYTES)),
    (SIGNATURE + b"\x11\x11\x00\x00", r"\b1\b"),
    (SIGNATURE + b"\x31\x11\x00\x00", r"\b3\b"),
    (v2_header(0x22, 0x11, bytes(12)), r"\b2\b"),
    (v2_header(PROXY, 0x10, bytes(12)), "0x10"),
    (v2_header(PROXY, 0x41, bytes(40)), "0x41"),
    (v2_header(PROXY, 0x11, bytes(11)), ""),
    (v2_header(PROXY, 0x21, bytes(35)), ""),
    (SIGNATURE + b"\x21\x11" + struct.pack("!H", MAX_HEADER_BYTES - 15), str(MAX_HEADER_BYTES)),
    (SIGNATURE + b"\x20\x00\xff\xff", str(MAX_HEADER_BYTES)),
]


def outcome(data: bytes) -> ProxyHeader | str | None:
    try:
        return parse_proxy_header(data)
    except ProxyProtocolError as error:
        return str(error)


@pytest.mark.parametrize(("header", "source", "port"), VALID_HEADERS)
def test_reads_header_only(header: bytes, source: str | None, port: int) -> None:
    assert len(header) <= MAX_HEADER_BYTES
    for rest in (b"", b"\r\n", b"GET / HTTP/1.1\r\n\r\n", SIGNATURE):
        assert parse_proxy_header(header + rest) == ProxyHeader(source, port, len(header))


@pytest.mark.parametrize("header", CORPUS)
def test_partial_header_needs_more_data(header: bytes) -> None:
    assert [parse_proxy_header(header[:size]) for size in range(len(header))] == [None] * len(header)


@pytest.mark.parametrize(("data", "value"), INVALID_HEADERS)
def test_rejects_invalid_header(data: bytes, value: str) -> None:
    with pytest.raises(ProxyProtocolError, match=value or None):
        parse_proxy_header(data)


@given(st.ip_addresses(), st.ip_addresses(), PORTS, PORTS)
def test_reads_any_v1_header(
    source: IPv4Address | IPv6Address, target: IPv4Address | IPv6Address, port: int, other: int
) -> None:
    target = type(source)(int(target) % 2**source.max_prefixlen)
    line = f"PROXY TCP{source.version} {source} {target} {port} {other}\r\n".encode()
    expected = getattr(source, "ipv4_mapped", None) or source
    assert parse_proxy_header(line) == ProxyHeader(str(expected), port, len(line))


@given(st.ip_addresses(), PORTS, st.binary(max_size=400))
def test_reads_any_v2_header_and_skips_tlvs(
    source: IPv4Address | IPv6Address, port: int, extensions: bytes
) -> None:
    header = (tcp4 if source.version == 4 else tcp6)(str(source), port, extensions)
    expected = getattr(source, "ipv4_mapped", None) or source
    assert parse_proxy_header(header) == ProxyHeader(str(expected), port, len(header))


@given(
    st.one_of(
        st.binary(max_size=700), mutated_messages(CORPUS), st.binary(max_size=20).map(SIGNATURE.__add__)
    )
)
@example(b"")
@example(b"PROXY ")
@example(SIGNATURE)
def test_result_is_independent_of_split(data: bytes) -> None:
    whole = outcome(data)
    assert (whole is None) <= (len(data) < MAX_HEADER_BYTES), "enough bytes always suffice"
    if isinstance(whole, ProxyHeader):
        assert 0 < whole.length <= min(len(data), MAX_HEADER_BYTES)
    # Further bytes do not change an outcome, so reading in pieces has the same outcome.
    decided = [found for size in range(len(data) + 1) if (found := outcome(data[:size])) is not None]
    assert all(found == whole for found in decided)


@pytest.mark.wording
@pytest.mark.parametrize(
    ("data", "keyword"),
    [(b"PROXY TCP4\r\n", "two addresses"), (v2_header(PROXY, 0x11, bytes(11)), "too short")],
)
def test_error_explains_incomplete_header(data: bytes, keyword: str) -> None:
    with pytest.raises(ProxyProtocolError, match=keyword):
        parse_proxy_header(data)
