"""`loadbalancer dashboard` serves the admin API only to whoever knows its secret address."""

import http.client
import signal
import subprocess
import sys
from contextlib import closing
from unittest import mock
from urllib.parse import urlsplit

import pytest

from loadbalancer.cli.address import CONTAINER_SOCKET
from loadbalancer.cli.client.admin_client import AdminClient
from tests.support.admin.credentials import TOKEN
from tests.support.harness import LoadBalancer, loadbalancer, request


def test_forwards_only_requests_for_the_secret_host() -> None:
    with LoadBalancer("--admin-token", TOKEN, replicas=1) as lb:
        arguments = ("dashboard", "--no-browser", "--url", f"http://127.0.0.1:{lb.port}")
        assert loadbalancer(*arguments).returncode == 1
        command = [sys.executable, "-m", "loadbalancer", *arguments, "--token", TOKEN]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout is not None
                url = urlsplit(process.stdout.readline().strip())
                assert url.port is not None
                check_proxy(url.port, {"Host": url.netloc})
            finally:
                process.send_signal(signal.SIGTERM)


@pytest.mark.parametrize(
    ("listen", "advice"), [("", "http://127.0.0.1:5000/lb/"), (CONTAINER_SOCKET, "--url docker://")]
)
def test_in_a_container_it_says_how_to_open_the_dashboard_from_the_host(listen, advice):
    with mock.patch.object(AdminClient, "use_connection") as use_connection:
        result = loadbalancer("dashboard", env={"LOADBALANCER_IN_IMAGE": "1", "LB_ADMIN_LISTEN": listen})

    assert (result.returncode, use_connection.called) == (1, False)
    assert advice in result.stderr


def check_proxy(port: int, secret: dict[str, str]) -> None:
    assert request(port, "GET", "/lb/replicas").status == 403
    assert request(port, "GET", "/home", None, secret).status == 404
    assert b"main.js" in request(port, "GET", "/lb/", None, secret).body
    assert request(port, "GET", "/lb/session", None, secret).json["message"]["valid"]
    for site, status in (("cross-site", 403), ("same-origin", 200)):
        assert request(port, "POST", "/lb/add", {"n": 1}, secret | {"Sec-Fetch-Site": site}).status == status

    retried = secret | {"Idempotency-Key": "once"}
    assert len({request(port, "POST", "/lb/add", {"n": 1}, retried).body for _ in range(2)}) == 1

    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/lb/events?recent=200", headers=secret)
        assert any(line.startswith(b"data:") for line in connection.getresponse())
