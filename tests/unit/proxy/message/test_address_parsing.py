"""Client addresses are parsed by the C library. The results must equal those of `ipaddress`."""

import re
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address, ip_network
from random import Random

import pytest

from loadbalancer.net.client_identity import group_address, pack_address
from loadbalancer.proxy.message.trusted_proxies import NetworkSet, TrustedProxies, normalize_ip
from tests.support.fuzzing import FUZZ_FACTOR

PREFIXES = [
    *("::/96", "::ffff:0:0/96", "::ffff:10.0.0.0/104", "64:ff9b::/96", "64:ff9b::/32", "64:ff9b:1::/48"),
    *("2001::/32", "2001:db8::/32", "::/64", "::/0", "10.0.0.0/8", "10.1.0.0/16", "0.0.0.0/0"),
]
INSERTIONS = ["", "0", "00", ":", "::", ".", "%", "%eth0", "%a:b", "/", " ", "\0", "g", "A", "256", "\xb2"]
FORMATS = ["{}"] * 8 + ["[{}]", "[{}]:80", "{}:80", "{}%eth0", "[{}%25eth0]:80"]


def make_addresses(rng: Random, count: int) -> Iterator[str]:
    """Yield addresses in all spellings, with many runs of zeros. About half of them are damaged."""
    for _ in range(count * FUZZ_FACTOR):
        network = ip_network(rng.choice(PREFIXES))
        bits = int.from_bytes(b"".join(rng.choice([b"\0\0", b"\0\1", rng.randbytes(2)]) for _ in range(8)))
        address = network[rng.choice([0, -1, *[bits % network.num_addresses] * 6])]
        text = rng.choice([str(address), address.exploded, str(address).upper()])
        if address.version == 6 and rng.random() < 0.2:
            text = f"{IPv6Address(address.packed[:12] + b'1234')}"[:-9] + str(
                IPv4Address(address.packed[12:])
            )
        for _ in range(rng.choice([0, 0, 1, 2])):
            at = rng.randrange(len(text) + 1)
            text = text[:at] + rng.choice(INSERTIONS) + text[at + rng.randrange(2) :]
        yield rng.choice(FORMATS).format(text)


def parse(text: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(text)
    except ValueError:
        return None
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address


def expected_group(text: str) -> str:
    address = parse(text.partition("%")[0])
    if address is None or ":" not in text.partition("%")[0]:
        return text
    if isinstance(address, IPv4Address) or address in IPv6Network("64:ff9b::/96"):
        return str(IPv4Address(address.packed[-4:]))
    if address.teredo is not None:
        return str(address.teredo[1])
    return str(address) if address in IPv6Network("64:ff9b:1::/48") else f"{int(address) >> 64:x}"


def expected_hop(text: str) -> str:
    ipv6 = r"([0-9A-Fa-f]*:[0-9A-Fa-f:.]*)(?:%[^\]]*)?"
    match = re.fullmatch(rf"([0-9.]+)(?::[0-9]+)?|{ipv6}|\[{ipv6}\](?::[0-9]+)?", text.strip(" "))
    return str((match and parse(match[1] or match[2] or match[3])) or "peer")


@pytest.mark.slow
def test_addresses_are_read_as_ipaddress_reads_them() -> None:
    proxies, valid = TrustedProxies(()), 0
    for text in make_addresses(Random(1), 3000):
        address = parse(text)
        valid += address is not None
        assert pack_address(text) == (address.packed if address else b""), text
        assert normalize_ip(text) == (str(address) if isinstance(address, IPv4Address) else text), text
        assert group_address(text) == expected_group(text), text
        assert proxies.find_client_address("peer", [text.encode("latin-1")]) == expected_hop(text), text
    assert 1000 < valid / FUZZ_FACTOR < 2000


@pytest.mark.parametrize(
    "entries",
    [
        ["0.0.0.0/0"],
        ["::/0"],
        ["10.1.0.0/16", "10.0.0.0/8", "10.0.0.1", "2001:db8::/32", "2001::/16", "::1"],
        ["10.0.0.0/16", "10.1.0.0/16", "255.255.255.255", "64:ff9b::/96", "::"],
    ],
)
def test_network_set_matches_ipaddress(entries: list[str]) -> None:
    networks, network_set = [ip_network(entry) for entry in entries], NetworkSet(entries)
    for text in ("", *make_addresses(Random(2), 500)):
        address = parse(text.partition("%")[0])
        expected = address is not None and any(address in network for network in networks)
        assert network_set.contains(text) == expected, text
