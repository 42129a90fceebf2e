"""Parses client addresses, and decides which count as the same client in per-client limits. No I/O.

These functions run for each request, so they use the C library, which is ten times as fast as `ipaddress`.
"""

from ipaddress import ip_address
from socket import AF_INET, AF_INET6, inet_ntop, inet_pton
from typing import Final

MAX_CACHED_ADDRESSES: Final = 16_384
"""The size of a cache of results by client address. A visitor sends many requests from one address."""

_groups: Final[dict[str, str]] = {}
"""The results of `group_address`. A full cache starts over, which costs less than keeping an order of use."""

_IPV4: Final = int(AF_INET)
_IPV6: Final = int(AF_INET6)

_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
"""`::ffff:0:0/96`, the prefix of IPv4-mapped addresses (RFC 4291, section 2.5.5.2)."""

_NAT64_PREFIX: Final = bytes.fromhex("0064ff9b") + bytes(8)
"""`64:ff9b::/96`, the well-known NAT64 prefix (RFC 6052). The client's IPv4 address follows it."""

_LOCAL_NAT64_PREFIX: Final = bytes.fromhex("0064ff9b0001")
"""`64:ff9b:1::/48`, the local-use NAT64 prefix (RFC 8215). The operator chooses which bits hold the client's
IPv4 address.
"""

_TEREDO_PREFIX: Final = bytes.fromhex("20010000")
"""`2001::/32` (RFC 4380). The last 32 bits of an address in it are the client's IPv4 address, inverted."""


def _rejects_leading_zeros() -> bool:
    try:
        inet_pton(_IPV4, "010.0.0.1")
    except OSError:
        return True
    return False


_IS_LIBRARY_STRICT: Final = _rejects_leading_zeros()
"""Whether the C library is as strict as `ipaddress`. Some accept `010`, which other programs read as 8."""


def pack_address(text: str) -> bytes:
    """Return the 4 or 16 bytes of an IP address, or empty bytes if the text is not one. An IPv4-mapped
    address counts as IPv4.
    """
    try:
        if "%" in text or not _IS_LIBRARY_STRICT:  # Only `ipaddress` understands a zone.
            packed = ip_address(text).packed
        else:
            packed = inet_pton(_IPV6 if ":" in text else _IPV4, text)
    except (OSError, ValueError):
        return b""
    return packed[12:] if packed.startswith(_MAPPED_PREFIX) else packed


def format_address(packed: bytes) -> str:
    """Return the canonical text of an address from `pack_address`."""
    if len(packed) == 4:
        return inet_ntop(_IPV4, packed)
    text = inet_ntop(_IPV6, packed)
    # The C library writes the end of an address such as `::1:2` as an IPv4 address.
    return str(ip_address(packed)) if "." in text else text


def group_address(address: str) -> str:
    """Return the key under which per-client limits count an IP address.

    An IPv6 client usually controls a whole /64 network, so its key is the 64-bit prefix. NAT64, Teredo and
    IPv4-mapped addresses put many IPv4 clients into one /64, so each of these clients gets its own key. Text
    that is not an IPv6 address is returned unchanged.
    """
    if ":" not in address:
        return address
    group = _groups.get(address)
    if group is None:
        if len(_groups) >= MAX_CACHED_ADDRESSES:
            _groups.clear()
        group = _group_ipv6(address)
        _groups[address] = group
    return group


def _group_ipv6(address: str) -> str:
    text = address.partition("%")[0]
    packed = pack_address(text) if ":" in text else b""
    if not packed:
        return address
    if len(packed) == 4 or packed.startswith(_NAT64_PREFIX):
        return format_address(packed[-4:])
    if packed.startswith(_TEREDO_PREFIX):
        return format_address(bytes([byte ^ 0xFF for byte in packed[-4:]]))
    if packed.startswith(_LOCAL_NAT64_PREFIX):
        return format_address(packed)
    return packed[:8].hex().lstrip("0") or "0"
