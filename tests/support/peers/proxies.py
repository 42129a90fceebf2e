"""Runs the load balancer and its peers in front of one server, with as few options as each needs."""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, free_port
from tests.support.variants import STREAMING

PEERS = ("nginx", "haproxy", "caddy")

Ports = dict[str, int]
"""The port of a proxy for each HTTP version of the client."""

_NGINX = """
daemon off; master_process off; pid {home}/nginx.pid; error_log /dev/null;
events {{ }}
http {{
  access_log off;
  client_body_temp_path {home}; proxy_temp_path {home}; fastcgi_temp_path {home};
  uwsgi_temp_path {home}; scgi_temp_path {home};
  server {{
    listen 127.0.0.1:{port};
    listen 127.0.0.1:{http2_port} http2;
    location / {{ proxy_http_version 1.1; {upstream}; }}
  }}
}}
"""

_HAPROXY = """
global
  maxconn 100
  nbthread 1
listen site
  mode http
  timeout connect 5m
  timeout client 5m
  timeout server 5m
  bind 127.0.0.1:{port}
  bind 127.0.0.1:{http2_port} proto h2
  server origin {upstream}
"""

_CADDY = """
{{
  admin off
  auto_https off
  log {{
    output discard
  }}
  servers {{
    protocols h1 h2c
  }}
}}
:{port}, :{http2_port} {{
  bind 127.0.0.1
  reverse_proxy {upstream}
}}
"""

_SETUPS = {
    "nginx": (("-e", "/dev/null", "-c"), _NGINX, "proxy_pass http://{}", "grpc_pass grpc://{}"),
    "haproxy": (("-db", "-f"), _HAPROXY, "{}", "{} proto h2"),
    "caddy": (("run", "--adapter", "caddyfile", "--config"), _CADDY, "http://{}", "h2c://{}"),
}
"""For each peer: its arguments, its configuration, and how that names an HTTP/1.1 and an HTTP/2 server."""


@contextmanager
def run_proxies(home: Path, origin_port: int, origin_version: str) -> Iterator[dict[str, Ports]]:
    """Run all proxies, and yield their ports by name. The load balancer's name is `ours`."""
    address = f"127.0.0.1:{origin_port}"
    protocol = "h2c" if origin_version == "2" else "http1"
    config = home / "lb.toml"
    config.write_text(f'upstream = "http://{address}"\nupstream-protocol = "{protocol}"\neject-after = 0\n')

    with ExitStack() as stack:
        ports = {name: stack.enter_context(_run_peer(name, home, address, origin_version)) for name in PEERS}
        lb = stack.enter_context(LoadBalancer("--config", str(config), *STREAMING, replicas=None))
        lb.wait_for(LogCode.REPLICA_UP)
        yield {**ports, "ours": {"1.1": lb.port, "2": lb.port}}


@contextmanager
def _run_peer(name: str, home: Path, address: str, origin_version: str) -> Iterator[Ports]:
    arguments, template, http1_upstream, http2_upstream = _SETUPS[name]
    upstream = (http2_upstream if origin_version == "2" else http1_upstream).format(address)
    ports = {"1.1": free_port(), "2": free_port()}

    config = home / f"{name}.conf"
    config.write_text(template.format(home=home, port=ports["1.1"], http2_port=ports["2"], upstream=upstream))

    # Caddy saves its state below these folders.
    env = {**os.environ, "XDG_CONFIG_HOME": str(home), "XDG_DATA_HOME": str(home)}
    process = subprocess.Popen([name, *arguments, config], env=env, stdout=sys.stderr, stderr=sys.stderr)
    try:
        eventually(lambda: all(map(_is_listening, ports.values())), f"{name} listens")
        yield ports
    finally:
        process.kill()
        process.wait(WAIT_TIMEOUT)


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
