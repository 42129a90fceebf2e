"""A webhook and a collector are reached through `HTTPS_PROXY`."""

import socket

import pytest

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, replica_command

SAMPLED = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}


@pytest.mark.parametrize("option", ["--webhook", "--otlp"])
def test_request_goes_through_the_proxy(option):
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        proxy.settimeout(WAIT_TIMEOUT)
        env = {"https_proxy": f"http://127.0.0.1:{proxy.getsockname()[1]}", "no_proxy": "127.0.0.1"}
        options = ("--command", replica_command("odd"), option, "https://receiver.invalid/a")

        with LoadBalancer(*options, replicas=1, env=env) as lb:
            lb.call("GET", "/", headers=SAMPLED)
            connection, _ = proxy.accept()
            with connection, connection.makefile("rb") as request:
                assert request.readline() == b"CONNECT receiver.invalid:443 HTTP/1.1\r\n"
            lb.kill()
