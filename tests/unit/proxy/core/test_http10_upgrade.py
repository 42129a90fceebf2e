"""An HTTP/1.0 request loses its `Upgrade` header (RFC 9110, section 7.8), and the log says so."""

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from tests.support.proxy.rig import unchecked_proxy_rig


@pytest.mark.parametrize(
    ("version", "protocol", "hints"),
    [(b"1.0", b"websocket", 1), (b"1.1", b"websocket", 0), (b"1.0", b"h2c", 0)],
)
async def test_logs_one_hint_for_many_requests(version, protocol, hints):
    head = b"GET /?token=1 HTTP/%b\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: %b\r\n\r\n" % (
        version,
        protocol,
    )

    with capture_logs() as records:
        async with unchecked_proxy_rig() as rig:
            for _ in range(3):
                replica, client = rig.add_idle_connection(), rig.connect_client()
                client.send(head)
                await rig.settle()
                assert (b"upgrade" in replica.written) is (version == b"1.1")
                client.disconnect()

    assert [record["target"] for record in records if record["code"] == LogCode.UPGRADE_IGNORED] == [
        "/"
    ] * hints
