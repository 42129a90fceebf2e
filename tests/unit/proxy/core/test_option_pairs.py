"""Options that affect paths, headers or addresses work in every pairwise combination."""

from itertools import combinations
from typing import Any

import pytest

from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.services.router import ServiceRoute
from tests.support.proxy.exchange import exchange
from tests.support.proxy.rig import CLIENT, proxy_rig

pytestmark = pytest.mark.slow

SOURCE, ORIGINAL_CLIENT = "198.51.100.7", b"203.0.113.9"
OPTIONS: dict[str, dict[str, Any]] = {
    "host": {"host": "x"},
    "path": {"path": "/a/b"},
    "strip-path": {"path": "/a/b", "strip_path": True},
    "private": {"private": ["/internal", "/a/b/hidden"]},
    "members-path": {"members_path": "/cluster/members"},
    "admin-paths": {"admin_paths": "lb"},
    "sticky": {"sticky": "home"},
    "sticky-header": {"sticky": "header:Session"},
    "hash-on": {"hash_on": "path"},
    "trusted-proxies": {"trusted_proxies": [CLIENT, SOURCE]},
    "proxy-protocol": {"source": SOURCE},
    "via": {"via": "front"},
    "hsts": {"hsts": 60},
    "h2c": {"upstream_protocol": "h2c"},
    "asgi": {"lane": "asgi"},
}
FORGED: list[Header] = [
    *((name, b"/forged") for name in (b"SCRIPT_NAME", b"Script-Name", b"path_info", b"PATH.INFO")),
    (b"X_Forwarded_Prefix", b"/forged"),
    (b"X-Forwarded-Prefix", b"/outer"),
    (b"X-Forwarded-For", ORIGINAL_CLIENT),
    (b"Session", b"7~0123456789abcdef"),
]


def private_targets(options: dict[str, Any]) -> list[bytes]:
    """Return targets that are private as the client writes them, or as the replica would get them."""
    names = [b"internal"] * ("private" in options) + [b"cluster"] * ("members_path" in options)
    targets = [b"/%b/x" % name for name in names] + [b"/a/b/hidden"] * ("private" in options)
    if "strip_path" in options:
        targets += [
            before + name
            for before in (b"/a/b/", b"/a%2Fb/", b"/%61/b%2f", b"/a/b//host/", b"/a/b/x/../")
            for name in names + [b"hidden"] * ("private" in options)
        ]
    return targets


@pytest.mark.parametrize("http2", [False, True], ids=["http1", "http2"])
@pytest.mark.parametrize("pair", [*combinations(OPTIONS, 2)], ids="+".join)
async def test_options_work_in_pairs(pair: tuple[str, str], http2: bool) -> None:
    options = OPTIONS[pair[0]] | OPTIONS[pair[1]]
    address, source = (
        ServiceRoute(options.pop("host", ""), options.pop("path", "/")),
        options.pop("source", ""),
    )
    strips, sticky = "strip_path" in options, options.get("sticky")
    hsts = [b"max-age=60"] * ("hsts" in pair)
    async with proxy_rig(address=address, **options) as proxy:
        proxy.server.scheme = "https"
        if "h2c" in pair:
            proxy.use_fake_http2_transports()
        for target in private_targets(options):
            asked, response = await exchange(proxy, source, http2, target, [])
            assert (asked, response.first) == (None, b"404"), target
            assert response[b"strict-transport-security"] == hsts
        for target, status in [(b"/lb/x", b"502"), (b"/a#b", b"400")]:
            _, response = await exchange(proxy, source, http2, target, [])
            assert (response.first, response[b"strict-transport-security"]) == (status, hsts)
        for target, sent in [
            (b"/a/b/rep?q=/a", []),
            (b"/a%2Fb/rep?q=/a", FORGED[:1]),
            (b"/a/b%2Frep?q=/a", FORGED),
        ]:
            asked, response = await exchange(proxy, source, http2, target, sent)
            believed = sent is FORGED and "trusted-proxies" in pair
            assert asked is not None
            assert asked.first == (b"/rep?q=/a" if strips else target)
            forged = {name for name, value in asked.fields if value == b"/forged"}
            mounts = {name.lower() for name, _ in sent[:2]}
            assert forged == (mounts if "trusted-proxies" in pair else set())
            assert asked[b"x-forwarded-prefix"] == ([b"/a/b"] if strips else [b"/outer"] * believed)
            assert asked[b"x-forwarded-for"] == [
                (ORIGINAL_CLIENT + b", ") * believed + (source or CLIENT).encode()
            ]
            assert (asked[b"x-forwarded-proto"], asked[b"x-forwarded-host"]) == ([b"https"], [b"x"])
            assert any(value.endswith(b" front") for value in asked[b"via"]) == ("via" in pair)
            assert (asked[b"session"] == [b"7"]) == (sent is FORGED and sticky == "header:Session")
            assert (response.first, response[b"strict-transport-security"]) == (b"204", hsts)
            assert len(response[b"set-cookie"]) == (sticky == "home")
            assert response[b"session"][0].startswith(b"7~") == (sticky == "header:Session")
