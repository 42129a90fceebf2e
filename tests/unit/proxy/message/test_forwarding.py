"""Determining the client address and scheme from trusted and untrusted forwarding headers."""

import re
from ipaddress import IPv4Address, ip_address

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from loadbalancer.proxy.message.trusted_proxies import (
    FORWARDING_NAME_PATTERNS,
    ClientIdentity,
    TrustedProxies,
    canonicalize_name,
    is_forwarding_header,
    normalize_ip,
    parse_forwarded_proto,
)

Header = tuple[bytes, bytes]

FORWARDING_PATTERN = re.compile(rb"(?i:%b)" % b"|".join(FORWARDING_NAME_PATTERNS))
TOKEN = st.text("!#$%&'*+-.^_`|~09azAZ", min_size=1, max_size=12).map(str.encode)

FORWARDING = [
    *("Forwarded", "FORWARDED", "X-Forwarded-For", "x-forwarded-for", "X_Forwarded_For", "X-Forwarded_Proto"),
    *(
        "X-Forwarded-Host",
        "X-Forwarded-Port",
        "X-Forwarded-Prefix",
        "X-Forwarded-Client-Cert",
        "X-Forwarded-",
    ),
    *("X-Real-IP", "x_real_ip", "X.Forwarded.For", "X!Forwarded~For", "X-Real.IP"),
]
OTHERS = [
    "X-Forward",
    "X-Forwarded",
    "X-Forwardedfor",
    "XForwardedFor",
    "Forwarded-By",
    "X-Real-IPs",
    "Via",
    "Host",
]


@pytest.mark.parametrize("name", FORWARDING)
def test_detects_forwarding_header_variants(name: str) -> None:
    assert is_forwarding_header(canonicalize_name(name.encode()))
    assert FORWARDING_PATTERN.fullmatch(name.encode())


@pytest.mark.parametrize("name", OTHERS)
def test_ignores_other_headers(name: str) -> None:
    assert not is_forwarding_header(canonicalize_name(name.encode()))
    assert not FORWARDING_PATTERN.fullmatch(name.encode())


@given(st.one_of(TOKEN, st.tuples(st.sampled_from(FORWARDING), TOKEN).map(lambda p: p[0].encode() + p[1])))
def test_regex_matches_predicate(name: bytes) -> None:
    assert bool(FORWARDING_PATTERN.fullmatch(name)) == is_forwarding_header(canonicalize_name(name))


@given(TOKEN)
def test_folding_normalizes_separators(name: bytes) -> None:
    assert canonicalize_name(name) == re.sub(rb"[^0-9a-z]", b"-", name.lower())


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("::FFFF:0a00:0001", "10.0.0.1"),
        ("0:0:0:0:0:ffff:10.0.0.1", "10.0.0.1"),
        ("::1", "::1"),
        ("::10.0.0.1", "::10.0.0.1"),
        ("2001:db8::ffff:10.0.0.1", "2001:db8::ffff:10.0.0.1"),
        ("fe80::1%eth0", "fe80::1%eth0"),
        ("", ""),
        ("no:address", "no:address"),
    ],
)
def test_unmaps_ipv4_mapped_addresses(address: str, expected: str) -> None:
    assert normalize_ip(address) == expected


@pytest.mark.parametrize(
    ("networks", "address", "trusted"),
    [
        ([], "10.0.0.1", False),
        (["10.0.0.0/8"], "10.255.0.1", True),
        (["10.0.0.0/8"], "11.0.0.1", False),
        (["10.0.0.0/8"], "::ffff:10.0.0.1", True),
        (["::ffff:10.0.0.0/104"], "10.0.0.1", True),
        (["::ffff:10.0.0.0/104"], "11.0.0.1", False),
        (["10.1.2.3/8"], "10.0.0.1", True),
        (["192.0.2.1"], "192.0.2.1", True),
        (["192.0.2.1"], "192.0.2.2", False),
        (["192.0.2.1", "fe80::/10"], "fe80::1%eth0", True),
        (["fe80::/10"], "fe80::1", True),
        (["::/0"], "10.0.0.1", False),
        (["::/0"], "2001:db8::1", True),
        (["0.0.0.0/0"], "203.0.113.9", True),
        (["0.0.0.0/0", "::/0"], "", False),
        (["0.0.0.0/0", "::/0"], "/run/socket", False),
    ],
)
def test_trusts_peer_by_network(networks: list[str], address: str, trusted: bool) -> None:
    assert TrustedProxies(networks).trusts(address) is trusted


@pytest.mark.parametrize("text", ["10.0.0.0/33", "10.0.0", "proxy.example", "", "10.0.0.0/8,::1", "::1/129"])
def test_rejects_invalid_network(text: str) -> None:
    with pytest.raises(ValueError, match=re.escape(repr(text))):
        TrustedProxies([text])


TRUSTED = TrustedProxies(["10.0.0.0/8", "fd00::/8"])


@pytest.mark.parametrize(
    ("hops", "client"),
    [
        ([], "10.0.0.1"),
        ([b""], "10.0.0.1"),
        ([b"203.0.113.7"], "203.0.113.7"),
        ([b"203.0.113.7, 10.0.0.2"], "203.0.113.7"),
        ([b"203.0.113.7", b"10.0.0.2", b"fd00::1"], "203.0.113.7"),
        ([b"198.51.100.1, 203.0.113.7, 10.0.0.2"], "203.0.113.7"),
        ([b"10.0.0.3, 203.0.113.7"], "203.0.113.7"),
        ([b"10.0.0.3,10.0.0.2"], "10.0.0.3"),
        ([b"203.0.113.7, unknown, 10.0.0.2"], "10.0.0.2"),
        ([b"203.0.113.7, "], "10.0.0.1"),
        ([b"garbage"], "10.0.0.1"),
        ([b"203.0.113.7 10.0.0.2"], "10.0.0.1"),
        ([b"203.0.113.7:4711"], "203.0.113.7"),
        ([b"203.0.113.007"], "10.0.0.1"),
        ([b"203.0.113.7%eth0"], "10.0.0.1"),
        ([b"[203.0.113.7]"], "10.0.0.1"),
        ([b"2001:DB8:0::1"], "2001:db8::1"),
        ([b"[2001:db8::1]:4711"], "2001:db8::1"),
        ([b"[2001:db8::1]"], "2001:db8::1"),
        ([b"fe80::1%eth0"], "fe80::1"),
        ([b"::ffff:203.0.113.7"], "203.0.113.7"),
        ([b"198.51.100.1, ::ffff:10.0.0.9"], "198.51.100.1"),
        ([b"\xff\xfe"], "10.0.0.1"),
    ],
)
def test_client_is_rightmost_untrusted_address(hops: list[bytes], client: str) -> None:
    assert TRUSTED.find_client_address("10.0.0.1", hops) == client


@given(st.lists(st.binary(max_size=40), max_size=5))
@example([b"1" * 10_000])
@example([b":" * 10_000])
def test_any_header_yields_valid_address(hops: list[bytes]) -> None:
    assert str(ip_address(TRUSTED.find_client_address("10.0.0.1", hops)))


@given(st.lists(st.ip_addresses(v=4), max_size=6))
def test_client_cannot_spoof_address(claimed: list[IPv4Address]) -> None:
    """The trusted proxy appends the client's real address to the right of all claimed addresses."""
    claim = ", ".join(map(str, claimed)).encode()
    assert TRUSTED.find_client_address("10.0.0.1", [claim, b"203.0.113.7, 10.0.0.2"]) == "203.0.113.7"


@pytest.mark.parametrize(
    ("told", "scheme"),
    [
        (b"https", "https"),
        (b"HTTPS", "https"),
        (b" https , http", "https"),
        (b"http,https", "http"),
        (b"wss", "https"),
        (b"ws", "http"),
        (b"gopher", ""),
        (b"", ""),
        (b"https evil", ""),
    ],
)
def test_normalizes_forwarded_scheme(told: bytes, scheme: str) -> None:
    assert parse_forwarded_proto(told) == scheme


HEADERS = [(b"X-Forwarded-For", b"203.0.113.7"), (b"X-FORWARDED-PROTO", b"https")]


def identify(headers: list[Header], peer: str, scheme: str = "http") -> ClientIdentity:
    return TRUSTED.identify(headers, peer=peer, scheme=scheme)


def test_uses_headers_of_trusted_proxy() -> None:
    assert identify(HEADERS, "10.0.0.1") == ClientIdentity("203.0.113.7", "https", via="10.0.0.1")
    assert identify(HEADERS, "::ffff:10.0.0.1") == ClientIdentity("203.0.113.7", "https", via="10.0.0.1")
    assert identify([], "10.0.0.1", "ws") == ClientIdentity("10.0.0.1", "ws", via="10.0.0.1")
    assert identify([(b"x-forwarded-proto", b"gopher")], "10.0.0.1").scheme == "http"


@pytest.mark.parametrize("peer", ["192.0.2.1", "::1", ""])
def test_ignores_headers_of_untrusted_peer(peer: str) -> None:
    assert identify(HEADERS, peer) == ClientIdentity(peer, "http", via="")
    assert TrustedProxies([]).identify(HEADERS, peer=peer, scheme="ws") == ClientIdentity(peer, "ws", via="")


def test_unmaps_untrusted_peer_address() -> None:
    assert identify([], "::ffff:192.0.2.1").client == "192.0.2.1"


@pytest.mark.parametrize("name", [b"X_Forwarded_For", b"X.Forwarded.For", b"Forwarded", b"X-Real-IP"])
def test_reads_only_x_forwarded_for(name: bytes) -> None:
    assert identify([(name, b"203.0.113.7")], "10.0.0.1").client == "10.0.0.1"


def test_cached_client_depends_on_neither_the_peer_nor_other_proxies() -> None:
    proxies = TrustedProxies(["10.0.0.0/8"])
    hops = [b"2001:DB8::1, 10.0.0.9"]
    for peer in ("10.0.0.1", "10.0.0.2"):
        assert proxies.find_client_address(peer, hops) == "2001:db8::1"
        assert proxies.find_client_address(peer, [b"unknown"]) == peer
        assert TrustedProxies([peer]).find_client_address(peer, hops) == "10.0.0.9"
