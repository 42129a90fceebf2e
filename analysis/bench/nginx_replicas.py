"""The benchmark's replicas: a single nginx worker that listens on one port per replica.

The replicas must use little CPU time, because the load balancer is what is being measured. The replica
command therefore starts no server: it only adds its port to the nginx configuration and then sleeps. A
hundred replicas are thus a hundred ports of one nginx.
"""

import contextlib
import shlex
import socket
import subprocess
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path

NGINX_CONFIG = """
daemon off; worker_processes 1; pid {home}/replicas.pid; error_log /dev/null;
events {{ worker_connections 20000; }}
http {{
  access_log off; keepalive_requests 100000000; keepalive_timeout 600s;
  client_body_temp_path {home}; proxy_temp_path {home}; fastcgi_temp_path {home};
  uwsgi_temp_path {home}; scgi_temp_path {home};
  default_type application/json;
  server {{
    listen unix:{home}/replicas.sock;
    include {home}/ports/*.conf;
    location = /home {{ return 200 '{body}'; }}
    location / {{ add_header X-Served $request_id; return 200 '{body}'; }}
    location /calls/ {{ add_trailer grpc-status 0 always; return 200 '{body}'; }}
    location ~ /probe$ {{ keepalive_timeout 0; return 200 '{body}'; }}
    location /closing/ {{ keepalive_timeout 0; add_header X-Served $request_id; return 200 '{body}'; }}
    location /site/ {{
      root {home}; add_header X-Served $request_id; {framework_headers}
      location ~ ^/site/pages/.*(..)$ {{ default_type text/html; try_files /page-$1 =404; }}
      location ~ ^/site/data/.*(..)$ {{ try_files /data-$1 =404; }}
      location ~ ^/site/images/.*(..)$ {{ default_type image/webp; try_files /image-$1 =404; }}
      location /site/cached/ {{ return 304; }}
      location /site/items/ {{ return 200 '{body}'; }}
    }}
    location /chunks/ {{
      gzip on; gzip_comp_level 1; gzip_min_length 1; gzip_types application/json;
      add_header X-Served $request_id; return 200 '{body}';
    }}
    location ~ ^/texts/.*(..)$ {{ root {home}; default_type text/plain; try_files /text-$1 =404; }}
    location ~ ^/(20k|200k)/ {{ root {home}; add_header X-Served $request_id; try_files /$1 =404; }}
  }}
}}
"""
"""The configuration template of the nginx process that acts as the replicas.

Responses to `/home` differ only in their date. Responses to `/calls/` end with gRPC trailers. Responses to
`/chunks/` are compressed and therefore chunked. A response to `/closing/` ends its connection. `/site/` has
the responses of a real site. `X-Served`, where it is set, is unique to each response.
"""

PROBE_PATH = "/items/probe"
"""The path that shows whether a load balancer has started. Its response closes the connection. Otherwise the
start of another replica would close it while it is idle, and the load balancer would infer an idle timeout.
"""

FRAMEWORK_HEADERS = {
    "X-Frame-Options": "DENY",
    "Vary": "Cookie",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cache-Control": "private, max-age=0, must-revalidate",
}
"""The headers that a web framework adds, which the responses to `/site/` have."""

SITE_BYTES = {"page": 20_000, "data": 2_000, "image": 8_000}
"""The body sizes of the responses to `/site/pages/`, `/site/data/` and `/site/images/`."""

RESPONSE_BODY = '{"message": "Hello from Server: Server-1", "status": "successful"}'

PAGE_BYTES = {"20k": 20_000, "200k": 200_000}
"""The body sizes of the responses to `/20k/` and `/200k/`."""

START_TIMEOUT_SECONDS = 15.0


@contextlib.contextmanager
def run_replicas(directory: Path, core: int, *, http2: bool = False) -> Iterator[str]:
    """Run the nginx process that acts as all replicas, for the duration of a `with` block.

    Args:
        directory: The directory for the nginx configuration.
        core: The CPU core to pin nginx to.
        http2: Whether the replicas speak cleartext HTTP/2 instead of HTTP/1.1.

    Yields:
        The replica command, which reads PORT from its environment.
    """
    ports = directory / "ports"
    ports.mkdir()
    for name, size in PAGE_BYTES.items():
        (directory / name).write_bytes(b"0123456789" * (size // 10))
    for number, text in enumerate(_collect_texts()):
        (directory / f"text-{number:02}").write_bytes(text)
    for name in SITE_BYTES:
        for number, body in enumerate(make_site_bodies(name)):
            (directory / f"{name}-{number:02}").write_bytes(body)
    headers = " ".join(f'add_header {name} "{value}";' for name, value in FRAMEWORK_HEADERS.items())
    configuration = directory / "replicas.conf"
    configuration.write_text(
        NGINX_CONFIG.format(home=directory, body=RESPONSE_BODY, framework_headers=headers)
    )
    argv = ["taskset", "-c", str(core), "nginx", "-e", "/dev/null", "-c", str(configuration)]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as nginx:
        try:
            _wait_until_listening(directory / "replicas.sock")
            # The rename is atomic, which matters because nginx may read the directory at any time.
            line = f"listen 127.0.0.1:$PORT backlog=4096{' http2' if http2 else ''};"
            script = (
                f'echo "{line}" > {ports}/$PORT.new && mv {ports}/$PORT.new {ports}/$PORT.conf '
                f"&& kill -HUP {nginx.pid} && exec sleep infinity"
            )
            yield f"sh -c {shlex.quote(script)}"
        finally:
            nginx.terminate()


def make_site_bodies(name: str) -> list[bytes]:
    """Return the 100 response bodies for a key of `SITE_BYTES`."""
    text = b"".join(_collect_texts())
    size = SITE_BYTES[name]
    starts = (number * (len(text) - size) // 100 for number in range(100))
    return [text[start : start + size] for start in starts]


@cache
def _collect_texts() -> list[bytes]:
    """Return the response bodies for `/texts/`: 100 of this project's docs and source files, sampled evenly
    from the smallest to the largest.
    """
    root = Path(__file__).parents[2]
    patterns = ("docs/**/*.md", "loadbalancer/**/*.py", "loadbalancer/admin/static/*")
    texts = sorted((file.read_bytes() for pattern in patterns for file in root.glob(pattern)), key=len)
    return [texts[(2 * index + 1) * len(texts) // 200] for index in range(100)]


def _wait_until_listening(path: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while True:
        try:
            with socket.socket(socket.AF_UNIX) as probe:
                probe.connect(str(path))
            return
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)
