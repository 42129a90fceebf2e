"""`loadbalancer dashboard` serves the admin API only to whoever knows its secret address."""

import http.client
import signal
import subprocess
import sys
from contextlib import closing
from urllib.parse import urlsplit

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


def check_proxy(port: int, secret: dict[str, str]) -> None:
    assert request(port, "GET", "/lb/replicas").status == 403
    assert request(port, "GET", "/home", None, secret).status == 404
    assert b"main.js" in request(port, "GET", "/lb/", None, secret).body
    assert request(port, "GET", "/lb/session", None, secret).json["message"]["valid"]
    for site, status in (("cross-site", 403), ("same-origin", 200)):
        assert request(port, "POST", "/lb/add", {"n": 1}, secret | {"Sec-Fetch-Site": site}).status == status
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/lb/events?recent=200", headers=secret)
        assert any(line.startswith(b"data:") for line in connection.getresponse())
