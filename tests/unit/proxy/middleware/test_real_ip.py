"""`request-header` takes precedence over the `X-Real-IP` that the load balancer adds."""

import pytest

from tests.support.proxy.exchange import exchange
from tests.support.proxy.rig import CLIENT, proxy_rig


@pytest.mark.parametrize("http2", [False, True], ids=["http1", "http2"])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [CLIENT.encode()]),
        ({"trusted_proxies": [CLIENT]}, [CLIENT.encode()]),
        ({"trusted_proxies": [CLIENT], "request_header": ["X-Real-IP: 0.0.0.0"]}, [b"0.0.0.0"]),
        ({"request_header": ["X-Real-IP:"]}, []),
    ],
)
async def test_real_ip_precedence(options, expected, http2):
    async with proxy_rig(**options) as rig:
        forwarded, _ = await exchange(rig, "", http2, b"/", [(b"X-Real-IP", b"203.0.113.7")])

    assert forwarded[b"x-real-ip"] == expected
