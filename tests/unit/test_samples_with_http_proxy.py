"""The samples use the proxy of `http_proxy` only for other machines."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from analysis.clients.session import InteractiveSession
from server.replicated.standalone_cluster import JOIN_PATH, join_cluster


class RecordingHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.targets.append(self.path)
        self.rfile.read(int(self.headers["Content-Length"]))

        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"message": {"hostname": "S1", "token": "t"}, "status": "successful"}')


@pytest.fixture
def server(monkeypatch):
    """A server that is also the proxy. In that role, it gets a whole URL as the target."""
    with HTTPServer(("127.0.0.1", 0), RecordingHandler) as server:
        server.targets = []
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("no_proxy", "")

        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("host", "is_proxied"), [("127.0.0.1", False), ("localhost", False), ("likes.test", True)]
)
def test_client_asks_the_proxy_only_for_a_remote_address(server, host, is_proxied):
    url = f"http://{host}:{server.server_port}"

    InteractiveSession(url, "likes").request("POST", "likes")

    assert server.targets == [f"{url}/likes" if is_proxied else "/likes"]


def test_replica_joins_without_the_proxy(server):
    join_cluster(f"http://127.0.0.1:{server.server_port}", 1)

    assert server.targets == [JOIN_PATH]
