"""Runs the load balancer and nginx in front of the same server."""

import contextlib
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, free_port, replica_command
from tests.support.variants import STREAMING

CONFIG = """
daemon off; worker_processes 1; pid {home}/nginx.pid; error_log /dev/null;
events {{ }}
http {{
  access_log off; proxy_ignore_client_abort on;
  client_body_temp_path {home}; proxy_temp_path {home}; fastcgi_temp_path {home};
  uwsgi_temp_path {home}; scgi_temp_path {home};
  underscores_in_headers on; ignore_invalid_headers off; large_client_header_buffers 4 32k;
  server {{
    listen 127.0.0.1:{port} {http2};
    location / {{
      proxy_pass http://{address}; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $http_host; proxy_request_buffering off;
    }}
    location /said {{
      proxy_pass http://{address}; proxy_http_version 1.1; proxy_buffering off;
      proxy_set_header Connection $http_connection; proxy_set_header Upgrade $http_upgrade;
      proxy_set_header Host $http_host; proxy_request_buffering off;
    }}
  }}
}}
"""


@dataclass
class ProxyPorts:
    ours: int
    nginx: int


@contextlib.contextmanager
def run_beside_nginx(home: Path, behind: str, lane: str, *, http2: bool = False) -> Iterator[ProxyPorts]:
    """Run a load balancer, and nginx in front of the same replica.

    Args:
        home: A folder that only nginx uses.
        behind: One of the servers in `tests/replicas`.
        lane: The lane of the load balancer.
        http2: Whether nginx speaks HTTP/2 with clients; the load balancer speaks both versions.
    """
    home.chmod(0o777)
    options = ("--half-close", "--eject-after", "0", *STREAMING)
    with LoadBalancer("--lane", lane, "--command", replica_command(behind), *options, replicas=1) as lb:
        address = lb.state()["Server-1"]["address"]
        with run_nginx(home, CONFIG, address=address, http2="http2" if http2 else "") as port:
            yield ProxyPorts(lb.port, port)


@contextlib.contextmanager
def run_nginx(home: Path, template: str, **values: str) -> Iterator[int]:
    """Run nginx, and yield its port. Its configuration is `template`, with `home`, `port` and `values`."""
    port = free_port()
    config = home / "nginx.conf"
    config.write_text(template.format(home=home, port=port, **values))

    process = subprocess.Popen(
        ["nginx", "-e", "/dev/null", "-c", str(config)], stdout=sys.stderr, stderr=sys.stderr
    )
    try:
        eventually(lambda: bool(exchange(port, b"GET /x HTTP/1.0\r\n\r\n")), "nginx answers")
        yield port
    finally:
        process.terminate()
        process.wait(WAIT_TIMEOUT)


def exchange(
    port: int,
    data: bytes,
    is_complete: Callable[[bytes], bool] = lambda _: False,
    *,
    half_close: bool = False,
) -> bytes:
    """Send the data, and read until the server closes the connection.

    Args:
        port: The port of the server.
        data: All bytes to send.
        is_complete: Returns whether enough was received.
        half_close: Whether to end the sending side, so that the server does not wait for more.
    """
    received = b""
    with (
        contextlib.suppress(ConnectionError),
        socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT) as connection,
    ):
        connection.sendall(data)
        if half_close:
            with contextlib.suppress(OSError):  # The server may have reset the connection already.
                connection.shutdown(socket.SHUT_WR)
        while not is_complete(received) and (piece := connection.recv(1 << 16)):
            received += piece
    return received
