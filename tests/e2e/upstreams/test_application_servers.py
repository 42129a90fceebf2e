"""Common application servers work with their default options, at least as well as behind a default nginx.

Each case sends the same traffic through both proxies to one replica, and names the outcome. The load balancer
must reach the best one. `-s` prints both outcomes.
"""

import shutil
import socket
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.differential import run_nginx
from tests.support.harness import PYTHON, REPLICA_PROGRAMS, LoadBalancer, eventually, quote_path, request
from tests.support.stepwise_clients import Client, open_client, read_rest

NGINX_CONFIG = """
daemon off; user root; pid {home}/nginx.pid; error_log /dev/null;
events {{ }}
http {{
  access_log off;
  client_body_temp_path {home}; proxy_temp_path {home}; fastcgi_temp_path {home};
  uwsgi_temp_path {home}; scgi_temp_path {home};
  server {{
    listen 127.0.0.1:{port};
    location / {{ proxy_pass http://{address}; }}
  }}
}}
"""

APPS = quote_path(Path(REPLICA_PROGRAMS) / "servers")
ADDRESS = "127.0.0.1:$PORT"
WSGI_APP = "wsgi_app:application"
ASGI_APP = "asgi_app:application"

COMMANDS = {
    "gunicorn": f"{PYTHON} -m gunicorn --bind {ADDRESS} {WSGI_APP}",
    "gunicorn-threads": f"{PYTHON} -m gunicorn --bind {ADDRESS} --threads 4 {WSGI_APP}",
    "uwsgi-http-socket": f"uwsgi --plugin python3 --http-socket {ADDRESS} --module {WSGI_APP}",
    "uwsgi-http": f"uwsgi --plugin http,python3 --http {ADDRESS} --module {WSGI_APP}",
    "waitress": f"waitress-serve --listen {ADDRESS} {WSGI_APP}",
    "uvicorn": f"{PYTHON} -m uvicorn --port $PORT {ASGI_APP}",
    "hypercorn": f"{PYTHON} -m hypercorn --bind {ADDRESS} {ASGI_APP}",
    "django": f"{PYTHON} -m django runserver --settings wsgi_app --noreload {ADDRESS}",
    "flask": f"{PYTHON} -m flask --app wsgi_app run --port $PORT",
    "node": "node app.js",
    "puma": f"puma --bind tcp://{ADDRESS}",
    "php": f"php -S {ADDRESS} app.php",
}
REGULAR_SERVERS = {"gunicorn", "uwsgi-http-socket", "django", "uvicorn"}
"""One server of each kind. Only `make long` runs the others."""

BODY = bytes(500_000)
DOWNLOAD_BYTES = 16_000_000
PAUSE_SECONDS = 6
"""Longer than the 4 s for which uWSGI waits on a socket."""
STALL_SECONDS = 14
"""Longer than the 10 s for which Puma waits on a socket."""


@dataclass
class Site:
    """The application as a client reaches it through one proxy."""

    port: int
    journal: Path
    stall_seconds: float

    def connect(self) -> closing[Client]:
        return closing(open_client(self.port, "1.1"))

    def make_name(self) -> str:
        return uuid.uuid4().hex

    def read_journal(self, name: str) -> str:
        """Return what the application has made of an upload whose client is gone."""
        # A server with one worker takes its connections in order, so the upload comes before this request.
        assert request(self.port, "GET", "/").status == 200
        entry = self.journal / name
        if not entry.exists():
            return "unseen"

        eventually(lambda: bool(entry.read_text()), "the application has stopped reading")
        result = entry.read_text()
        return result if result == "error" else describe_size(int(result), len(BODY))

    @contextmanager
    def open_stream(self) -> Iterator[Client]:
        """Start a response that occupies a worker until the block ends."""
        name = self.make_name()
        with self.connect() as client:
            client.start(f"/stream?{name}")
            try:
                assert client.read_status() == 200
                yield client
            finally:
                (self.journal / name).touch()
            assert read_rest(client).endswith(b"data: 2\n\n")


def describe_size(size: int, expected: int) -> str:
    return "whole" if size == expected else f"{size} bytes"


def upload(site: Site, length: int | None, parts: int, pause: float) -> str:
    step = len(BODY) // parts
    with site.connect() as client:
        client.start(f"/upload?{site.make_name()}", length)
        for start in range(0, len(BODY), step):
            if start:
                time.sleep(pause)
            client.send(BODY[start : start + step], is_last=start + step == len(BODY))

        status = client.read_status()
        return describe_size(int(read_rest(client)), len(BODY)) if status == 200 else str(status)


def chunked_upload(site: Site) -> str:
    return upload(site, None, parts=2, pause=0.3)


def slow_upload(site: Site) -> str:
    return upload(site, len(BODY), parts=20, pause=0.05)


def paused_upload(site: Site) -> str:
    return upload(site, len(BODY), parts=2, pause=PAUSE_SECONDS)


def aborted_upload(site: Site) -> str:
    name = site.make_name()
    with site.connect() as client:
        client.start(f"/upload?{name}", len(BODY))
        client.send(BODY[:200_000])
        time.sleep(0.5)

        client.socket.shutdown(socket.SHUT_WR)
        with suppress(ConnectionError):
            client.socket.recv(1)  # The proxy has noticed.
    return site.read_journal(name)


def upload_then_close(site: Site) -> str:
    name = site.make_name()
    with site.open_stream():
        with site.connect() as client:
            client.start(f"/upload?{name}", len(BODY))
            client.send(BODY)
        time.sleep(3)  # The load balancer takes up to two seconds to give up on a client that has closed.
    return site.read_journal(name)


def concurrent_posts(site: Site) -> str:
    def post(_: int) -> str:
        with site.connect() as client:
            client.start(f"/upload?{site.make_name()}", 10)
            client.send(bytes(10))
            status = client.read_status()
            return describe_size(int(read_rest(client)), 10) if status == 200 else str(status)

    with ThreadPoolExecutor(6) as clients:
        outcomes = Counter(clients.map(post, range(300)))
    return "whole" if outcomes.keys() == {"whole"} else str(dict(outcomes))


def early_response(site: Site) -> str:
    with site.connect() as client:
        client.start("/early", len(BODY))
        with suppress(ConnectionError):
            client.send(BODY)
        return str(client.read_status())


def slow_download(site: Site) -> str:
    with site.connect() as client:
        client.start("/download")
        assert client.read_status() == 200
        time.sleep(site.stall_seconds)
        return describe_size(len(read_rest(client)), DOWNLOAD_BYTES)


def stream(site: Site) -> str:
    with site.open_stream() as client:
        return "live" if client.read().startswith(b"data: 1") else "broken"


Case = Callable[[Site], str]

EXPECTED: dict[Case, str] = {
    chunked_upload: "whole",
    slow_upload: "whole",
    paused_upload: "whole",
    aborted_upload: "unseen",
    upload_then_close: "whole",
    concurrent_posts: "whole",
    early_response: "403",
    slow_download: "whole",
    stream: "live",
}


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(name, marks=() if name in REGULAR_SERVERS else pytest.mark.long) for name in COMMANDS
    ],
)
def server(request: pytest.FixtureRequest) -> str:
    name: str = request.param
    own_program = "nginx" if COMMANDS[name].startswith(PYTHON) else COMMANDS[name].split()[0]
    for program in ("nginx", own_program):
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    return name


@pytest.fixture(scope="module")
def sites(server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Site]]:
    """The application behind the load balancer, and behind nginx."""
    journal = tmp_path_factory.mktemp("journal")

    # uWSGI takes SIGTERM for a reload, so it would use up the stop timeout.
    options = ("--command", f"env -C {APPS} {COMMANDS[server]}", "--stop-timeout", "1")
    with LoadBalancer(*options, replicas=1, env={"JOURNAL": str(journal)}) as lb:
        address = lb.state()["Server-1"]["address"]
        with run_nginx(tmp_path_factory.mktemp("nginx"), NGINX_CONFIG, address=address) as nginx_port:
            stall_seconds = PAUSE_SECONDS if server in REGULAR_SERVERS else STALL_SECONDS
            yield [Site(port, journal, stall_seconds) for port in (lb.port, nginx_port)]


@pytest.mark.parametrize("case", EXPECTED)
def test_default_options(server: str, sites: list[Site], case: Case) -> None:
    def run(site: Site) -> str:
        try:
            return case(site)
        except ConnectionError:
            return "broken"

    with ThreadPoolExecutor() as clients:
        ours, nginx = clients.map(run, sites)
    print(f"\n{server}, {case.__name__}: {ours}; nginx: {nginx}")

    assert ours == EXPECTED[case]
