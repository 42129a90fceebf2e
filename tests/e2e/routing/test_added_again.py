"""A service is removed, and added again while a download from the old one is still open.

The download is a static file, because a removal waits for the streams of replicas.
"""

import http.client
import re
from contextlib import closing

import pytest

from tests.support.harness import PYTHON, WAIT_TIMEOUT, LoadBalancer, eventually

SIZE = 50_000_000
"""More than the buffers of the sockets can hold."""

HOST = {"Host": "shop.test"}


@pytest.mark.parametrize("options", [(), ("--workers", "2")], ids=["one-process", "workers"])
def test_both_work_and_the_metrics_stay_valid(tmp_path, options):
    (tmp_path / "public").mkdir()
    (tmp_path / "public/big").write_bytes(bytes(SIZE))
    main = {"command": "sleep 1", "replicas": 0, "host": "main.test"}
    shop = {"command": f"{PYTHON} -m http.server $PORT --bind 127.0.0.1", "folder": str(tmp_path)}
    shop |= {"static": "/files=public", "host": "shop.test", "replicas": 1, "heartbeat-path": "/"}

    def apply(**services):
        response = lb.call("PUT", "/lb/services", {"service": {"main": main, **services}})
        assert response.status == 200, response.body

    def get_status():
        return lb.call("GET", "/public/", headers=HOST).status

    def read_metrics():
        return dict(re.findall(r"^(lb_.*) (\S+)$", lb.call("GET", "/lb/metrics").body.decode(), re.MULTILINE))

    with (
        LoadBalancer("--empty", "--backend", "process", *options, replicas=None) as lb,
        closing(http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)) as connection,
    ):
        apply(shop=shop)
        eventually(lambda: get_status() == 200, "the service serves")
        connection.request("GET", "/files/big", headers=HOST)
        download = connection.getresponse()

        apply()
        eventually(lambda: get_status() == 404, "the service is removed")
        apply(shop=shop)
        eventually(lambda: get_status() == 200, "the new service serves")

        assert len(download.read()) == SIZE

        in_flight = 'lb_requests_in_flight{service="shop"}'
        eventually(lambda: float(read_metrics()[in_flight]) == 0, "no request is in flight")
        assert not [name for name, value in read_metrics().items() if float(value) < 0]
