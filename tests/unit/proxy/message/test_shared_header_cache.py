"""Connections share their parsed headers, but never each other's identity."""

from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.raw_head import get_header_values
from loadbalancer.proxy.message.request import MAX_CACHED_INFOS, ProxyRequest, RequestInfo, RequestReader
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from tests.support.proxy.rig import IDS, LIMITS

PROXIES = TrustedProxies(["192.0.2.1"])


def read(cache: dict[object, RequestInfo], address: str, scheme: str, headers: bytes) -> ProxyRequest:
    """Read the first request of a new connection."""
    reader = RequestReader(DownstreamPeer(address, scheme, bytes, PROXIES), LIMITS, IDS, cache)
    head = b"GET / HTTP/1.1\r\n%b\r\n" % headers
    return reader.read_fast_path(head) or reader.read(head)


def test_each_connection_keeps_its_address_scheme_and_trust() -> None:
    cache: dict[object, RequestInfo] = {}
    cases = [
        ("192.0.2.1", "http", b"203.0.113.9, 192.0.2.1"),
        ("192.0.2.2", "http", b"192.0.2.2"),
        ("192.0.2.3", "http", b"192.0.2.3"),
        ("192.0.2.3", "https", b"192.0.2.3"),
    ]
    infos = []
    for address, scheme, forwarded_for in cases * 2:
        request = read(cache, address, scheme, b"Host: x\r\nX-Forwarded-For: 203.0.113.9\r\n")
        assert get_header_values(request.outgoing, b"x-forwarded-for") == [forwarded_for]
        assert get_header_values(request.outgoing, b"x-forwarded-proto") == [scheme.encode()]
        infos.append(request.info)
    assert infos[1] is infos[2]
    assert len(set(infos)) == 3


def test_cache_is_bounded() -> None:
    cache: dict[object, RequestInfo] = {}
    for number in range(MAX_CACHED_INFOS + 10):
        assert read(cache, "192.0.2.2", "http", b"Host: h%d\r\n" % number).info.host == b"h%d" % number
        assert len(cache) <= MAX_CACHED_INFOS
