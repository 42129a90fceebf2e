"""Forwarding headers, and the proxies that are trusted to send them.

A downstream proxy reports its client's address, scheme and host in forwarding headers. Because any client can
forge these headers, the load balancer uses and forwards them only if the peer is in `--trusted-proxies`. For
all other peers it replaces them with its own. With `--proxy-protocol`, the peer is the source address in the
PROXY header.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network
from itertools import accumulate
from typing import Final, NamedTuple

from loadbalancer.net.client_identity import MAX_CACHED_ADDRESSES, format_address, pack_address

SEPARATOR_PATTERN: Final = rb"[-!#$%&'*+.^_`|~]"
"""Regex for a separator in a header name: any token character (RFC 9110, section 5.6.2) except a letter or
digit. CGI converts `-` to `_` (RFC 3875, section 4.1.18), and some servers convert the other separators too,
so an application may not be able to distinguish them.
"""

CANONICAL_TABLE: Final = bytes.maketrans(
    b"!#$%&'*+.^_`|~ABCDEFGHIJKLMNOPQRSTUVWXYZ", b"--------------abcdefghijklmnopqrstuvwxyz"
)
_IPV6: Final = rb"([0-9A-Fa-f]*:[0-9A-Fa-f:.]*)(?:%[^\]]*)?"
_HOP: Final = re.compile(rb"([0-9.]+)(?::\d+)?|%b|\[%b\](?::\d+)?" % (_IPV6, _IPV6))
"""One address in `X-Forwarded-For`. Some proxies add a port, and brackets around IPv6 addresses."""

MAX_CACHED_VALUE_BYTES: Final = 96
"""The length of the longest `X-Forwarded-For` whose client is cached."""


def canonicalize_name(name: bytes) -> bytes:
    """Return a header name in lowercase, with every separator replaced by `-`."""
    return name.translate(CANONICAL_TABLE)


def build_name_pattern(name: bytes) -> bytes:
    """Return a regex that matches a header name with any separator, such as `_`, in place of each `-`. The
    caller must compile the regex case-insensitively.
    """
    return name.replace(b"-", SEPARATOR_PATTERN)


FORWARDING_NAME_PATTERNS: Final = (
    b"forwarded",
    build_name_pattern(b"x-real-ip"),
    build_name_pattern(b"x-forwarded-") + rb"[-!#$%&'*+.^_`|~0-9a-z]*",
)
"""Regexes for the header names `Forwarded`, `X-Real-IP` and `X-Forwarded-*`, with any separator in place of
`-`. They must be compiled case-insensitively.
"""


def is_forwarding_header(name: bytes) -> bool:
    """Return whether a header is `Forwarded`, `X-Forwarded-*` or `X-Real-IP`. `name` must be a result of
    `canonicalize_name`.
    """
    return name.startswith(b"x-forwarded-") or name in (b"forwarded", b"x-real-ip")


def normalize_ip(address: str) -> str:
    """Convert an IPv4-mapped IPv6 address (RFC 4291, section 2.5.5.2) to IPv4.

    Any other text is returned unchanged.
    """
    if ":" not in address:
        return address
    packed = pack_address(address)
    return format_address(packed) if len(packed) == 4 else address


class ClientIdentity(NamedTuple):
    """The original client of a request.

    Args:
        client: The client's address, or empty if it is unknown.
        scheme: The scheme that the client used.
        via: The address of the trusted proxy that forwarded the request, or empty if the peer is untrusted.
    """

    client: str
    scheme: str
    via: str


class NetworkSet:
    """A set of IP networks.

    Args:
        networks: IP addresses, and networks in CIDR notation.

    Raises:
        ValueError: An entry is neither an address nor a network.
    """

    def __init__(self, networks: Iterable[str]) -> None:
        parsed = [_normalize_network(ip_network(text, strict=False)) for text in networks]
        ranges = sorted(
            [
                (_to_sort_key(network.network_address.packed), _to_sort_key(network.broadcast_address.packed))
                for network in parsed
            ]
        )
        self._starts = [start for start, _ in ranges]
        self._ends: list[bytes] = list(accumulate([end for _, end in ranges], max))
        """For each start, the highest address in any network that starts there or earlier."""

    def contains(self, address: str) -> bool:
        """Return whether an address belongs to one of the networks.

        An IPv4-mapped address is treated as IPv4, and an IPv6 zone is ignored. The empty address of a Unix
        socket peer never matches.
        """
        if not self._starts:
            return False
        return self.contains_packed(pack_address(address.partition("%")[0] if "%" in address else address))

    def contains_packed(self, packed: bytes) -> bool:
        """Like `contains`, for a result of `pack_address`."""
        key = _to_sort_key(packed)
        index = bisect_right(self._starts, key)
        return index > 0 and key <= self._ends[index - 1]


class TrustedProxies:
    """The proxies whose `X-Forwarded-*` headers are trusted (`--trusted-proxies`), given as IP addresses or
    CIDR networks.
    """

    def __init__(self, networks: Iterable[str]) -> None:
        self._networks = NetworkSet(networks)
        self._clients: dict[bytes, str] = {}
        """The untrusted client that each value of `X-Forwarded-For` names. A full cache starts over."""

    def trusts(self, address: str) -> bool:
        return self._networks.contains(address)

    def find_client_address(self, peer: str, hops: Iterable[bytes]) -> str:
        """Return the address of the client behind a trusted proxy.

        The client is the rightmost address that is not a trusted proxy, as in nginx with `real_ip_recursive
        on`. Addresses to its left may be forged. If all addresses are trusted, the leftmost one is the
        client. An invalid entry stops the search at the address to its right.

        Args:
            peer: The normalized address of the trusted proxy.
            hops: The `X-Forwarded-For` values, in order.
        """
        forwarded_for = b",".join(hops)
        if (known := self._clients.get(forwarded_for)) is not None:
            return known
        client = peer
        for hop in reversed(forwarded_for.split(b",")):
            address, packed = _parse_hop(hop.strip(b" \t"))
            if not packed:
                break
            client = address
            if not self._networks.contains_packed(packed):
                self._cache_client(forwarded_for, client)
                break
        return client

    def _cache_client(self, forwarded_for: bytes, client: str) -> None:
        if len(forwarded_for) <= MAX_CACHED_VALUE_BYTES:
            if len(self._clients) >= MAX_CACHED_ADDRESSES:
                self._clients.clear()
            self._clients[forwarded_for] = client

    def identify(self, headers: Iterable[tuple[bytes, bytes]], *, peer: str, scheme: str) -> ClientIdentity:
        """Return the original client of a request. The forwarding headers are used only if `peer` is the
        address of a trusted proxy. `peer` is empty if the connection has no IP address.
        """
        peer = normalize_ip(peer)
        return (
            self._identify_from_headers(headers, peer, scheme)
            if self.trusts(peer)
            else ClientIdentity(peer, scheme, via="")
        )

    def identify_for_admin(
        self, headers: Iterable[tuple[bytes, bytes]], peer: str, scheme: str
    ) -> ClientIdentity:
        """Determine the original client of a request to the admin application.

        An empty `peer` means that the proxy server forwarded the request over a Unix socket. The headers are
        then trusted, and the last address in `X-Forwarded-For` is the proxy server's own peer.
        """
        return (
            self.identify(headers, peer=peer, scheme=scheme)
            if peer
            else self._identify_from_headers(headers, "", scheme)
        )

    def _identify_from_headers(
        self, headers: Iterable[tuple[bytes, bytes]], peer: str, scheme: str
    ) -> ClientIdentity:
        hops: list[bytes] = []
        forwarded_proto = b""
        for name, value in headers:
            match name.lower():
                case b"x-forwarded-for":
                    hops.append(value)
                case b"x-forwarded-proto":
                    forwarded_proto = forwarded_proto or value
        return ClientIdentity(
            self.find_client_address(peer, hops), parse_forwarded_proto(forwarded_proto) or scheme, via=peer
        )


def parse_forwarded_proto(forwarded_proto: bytes) -> str:
    """Return `http` or `https` for an `X-Forwarded-Proto` value, or empty for an unknown scheme.

    A chain of proxies produces a list, whose first item is the client's scheme.
    """
    if forwarded_proto == b"https":
        return "https"
    match forwarded_proto.partition(b",")[0].strip(b" \t").lower():
        case b"https" | b"wss":
            return "https"
        case b"http" | b"ws":
            return "http"
    return ""


def _parse_hop(hop: bytes) -> tuple[str, bytes]:
    """Return the normalized and the packed form of an address. The latter is empty if the hop is invalid."""
    # Most hops are a bare address. Packing one validates it, so the regex is not needed.
    text = hop.decode("latin-1")
    packed = b"" if "%" in text else pack_address(text)
    if not packed and (match := _HOP.fullmatch(hop)) is not None:
        text = (match[1] or match[2] or match[3]).decode("ascii")
        packed = pack_address(text)
    # An IPv4 address has only one valid spelling.
    return format_address(packed) if packed and ":" in text else text, packed


def _to_sort_key(packed: bytes) -> bytes:
    """Return a key that sorts invalid addresses first, then those of IPv4, and then those of IPv6."""
    return (b"6" if len(packed) == 16 else b"4") + packed


def _normalize_network(network: IPv4Network | IPv6Network) -> IPv4Network | IPv6Network:
    """Convert an IPv4-mapped IPv6 network to the equivalent IPv4 network."""
    if isinstance(network, IPv6Network) and network.prefixlen >= 96:
        mapped: IPv4Address | None = network.network_address.ipv4_mapped
        if mapped is not None:
            return IPv4Network((mapped, network.prefixlen - 96))
    return network
