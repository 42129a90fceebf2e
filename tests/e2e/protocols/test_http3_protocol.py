"""Unusual but valid HTTP/3 input, and the options and certificates that affect the handshake."""

import datetime
import signal
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from aioquic.buffer import encode_uint_var
from aioquic.h3.connection import ErrorCode, encode_frame
from aioquic.quic.packet import QuicProtocolVersion
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from analysis.harness.http3_client import connect_http3
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, replica_command


def make_load_balancer(*options: str) -> LoadBalancer:
    return LoadBalancer("--command", replica_command("odd"), "--http3", *options, replicas=1)


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with make_load_balancer("--tls-local") as running:
        yield running


def encode_cookies(*sizes: int) -> bytes:
    """Encode a header block by hand, because the QPACK library refuses large ones."""
    block = b"\0\0\xd1\xd7\xc1\x50\x09localhost"  # GET https://localhost/
    for size in sizes:
        rest, length = size - 127, b"\x7f"
        while rest >= 128:
            rest, length = rest >> 7, length + bytes([rest & 127 | 128])
        block += b"\x55" + length + bytes([rest]) + b"x" * size
    return encode_frame(1, block)


@pytest.mark.parametrize("sizes", [[70_000], [300_000], [4000] * 25, [200] * 350], ids=range(4))
async def test_oversized_headers_get_431_and_keep_the_connection(lb: LoadBalancer, sizes: list[int]) -> None:
    async with connect_http3(lb.port) as client:
        exchange = client.open_stream()
        client.quic.send_stream_data(exchange.stream, encode_cookies(*sizes), True)
        client.transmit()
        await exchange.wait_finished()
        assert client.termination is None
        assert exchange.status == 431
        assert (await client.request("/")).status == 200


@pytest.mark.parametrize("cookie", [b"x" * 60_000, b"b" * 58_250], ids=["decodable", "overflows the decoder"])
async def test_large_huffman_coded_cookie_gets_431(lb: LoadBalancer, cookie: bytes) -> None:
    async with connect_http3(lb.port) as client:
        exchange = await client.request("/", fields=[(b"cookie", cookie)])
        assert client.termination is None
        assert exchange.status == 431


async def test_oversized_trailers_reset_only_their_stream(lb: LoadBalancer) -> None:
    async with connect_http3(lb.port) as client:
        exchange = client.start_request("/", "POST", b"x", ends=False)
        client.quic.send_stream_data(exchange.stream, b"\x01" + encode_uint_var(300_000))
        assert (await exchange.wait_finished()).reset == ErrorCode.H3_EXCESSIVE_LOAD
        assert (await client.request("/")).status == 200


@pytest.mark.parametrize(
    ("first_byte", "id_size"), [(0x80, 8), (0xC0, 0), (0xD0, 8), (0xE0, 12), (0xFF, 20), (0xC0, 255)]
)
def test_unknown_version_gets_version_negotiation(lb: LoadBalancer, first_byte: int, id_size: int) -> None:
    destination, source = bytes([id_size]) + b"d" * id_size, b"\x03src"
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(WAIT_TIMEOUT)
        client.connect(("127.0.0.1", lb.port))
        client.send(b"\xc0\x1a\x2a\x3a\x4a\x05short\0".ljust(1199))  # Too short to get a reply.
        client.send(b"\xc0\0\0\0\0\x04zero\0".ljust(1200))  # A Version Negotiation packet.
        client.send((bytes([first_byte]) + b"\x1a\x2a\x3a\x4a" + destination + source).ljust(1200, b"\xff"))
        response = client.recv(2000)
    assert response[0] & 0x80
    assert response[1:].startswith(bytes(4) + source + destination)
    assert QuicProtocolVersion.VERSION_1.to_bytes(4) in response[-8:]


@pytest.mark.parametrize("workers", ["1", "2"])
async def test_early_data_can_be_switched_off(workers: str) -> None:
    with make_load_balancer("--tls-local", "--http3-no-early-data", "--workers", workers) as lb:
        if workers != "1":
            lb.wait_for(LogCode.WORKERS_READY)
        async with connect_http3(lb.port) as first:
            await first.request("/")
        assert first.tickets[0].max_early_data_size is None
        ignoring_the_ticket = replace(first.tickets[0], max_early_data_size=0xFFFFFFFF)
        async with connect_http3(lb.port, waits=False, session_ticket=ignoring_the_ticket) as client:
            assert "early-data" not in (await client.request("/")).upstream_headers
            assert client.handshake is not None
            assert client.handshake.session_resumed or workers != "1"  # A ticket is valid in one process.


def write_certificate(file: Path, curve: ec.EllipticCurve) -> None:
    key, name = ec.generate_private_key(curve), x509.Name.from_rfc4514_string("CN=localhost")
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + 90 * day)
    pem = serialization.Encoding.PEM
    file.write_bytes(
        builder.sign(key, hashes.SHA256()).public_bytes(pem)
        + key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


async def test_unsupported_key_is_logged_whenever_it_is_loaded(tmp_path: Path) -> None:
    file, warning = tmp_path / "cert.pem", LogCode.CERTIFICATE_UNUSABLE_FOR_HTTP3
    write_certificate(file, ec.SECP521R1())
    with make_load_balancer("--tls-cert", str(file), "--tls-key", str(file)) as lb:
        assert lb.wait_for(warning)["cert"] == str(file)
        for curve in (ec.SECP521R1(), ec.SECP384R1()):
            write_certificate(file, curve)
            mark = lb.mark()
            lb.process.send_signal(signal.SIGHUP)
            lb.wait_for(LogCode.CERTIFICATE_RELOADED, after=mark)
            assert [record.get("code") for record in lb.records].count(warning) == 2
        async with connect_http3(lb.port) as client:
            assert (await client.request("/")).status == 200


@pytest.mark.parametrize("base", ["/lb", "/lb/services/default"])
async def test_admin_redirect_keeps_the_scheme_and_the_service(lb: LoadBalancer, base: str) -> None:
    async with connect_http3(lb.port) as client:
        response = await client.request(f"{base}//replicas?a=1", fields=lb.admin_fields)
    assert (response.status, response.head[b"location"].decode()) == (308, f"{base}/replicas?a=1")


async def test_get_whose_end_is_late_has_no_body(lb: LoadBalancer) -> None:
    async with connect_http3(lb.port) as client:
        exchange = client.start_request("/", ends=False)
        await client.request("/slow?seconds=0.5")
        client.quic.send_stream_data(exchange.stream, b"", True)
        client.transmit()
        assert (
            (await exchange.wait_finished())
            .upstream_headers.keys()
            .isdisjoint({"transfer-encoding", "content-length"})
        )
