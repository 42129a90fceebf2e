"""Static files end to end: versions, proxy processes, protocols, and a comparison with nginx."""

import asyncio
import gzip
import hashlib
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from analysis.harness.http3_client import connect_http3
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import FILE_SERVER, assert_succeeds, deploy, url_of, versions
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually, free_port, loadbalancer, request
from tests.support.raw import connect, read_all, read_until

LARGE = os.urandom(12_000_000)
"""More than a socket buffer holds."""

NGINX_CONFIG = """
daemon off; master_process off; pid {home}/nginx.pid; error_log /dev/null;
events {{ }}
http {{
  access_log off; client_body_temp_path {home}/tmp; proxy_temp_path {home}/tmp; fastcgi_temp_path {home}/tmp;
  uwsgi_temp_path {home}/tmp; scgi_temp_path {home}/tmp;
  server {{ listen 127.0.0.1:{port}; root {root}; absolute_redirect off; gzip_static on; }}
}}
"""

ODD_NAMES = (
    "a b.txt",
    "a+b.txt",
    "100%.txt",
    "%41.txt",
    "a#b",
    "a?b",
    "a;b",
    "a\\b",
    "é☃.txt",
    "a..b",
    "end.",
    "a\tb",
)
TARGETS = (
    *(
        "/",
        "/?q=1",
        "/index.html",
        "/docs",
        "/docs?q=1",
        "/docs/",
        "/docs/.",
        "//docs//",
        "/./ten",
        "/docs%2Findex.html",
    ),
    *(
        "/ten",
        "/%74en",
        "/ten/",
        "/TEN",
        "/ten;x",
        "/ten%20",
        "/ten.",
        "/missing",
        "/empty",
        "/link",
        "/large",
        "/app.js",
    ),
    *(
        "/a%20b.txt",
        "/a+b.txt",
        "/a%2Bb.txt",
        "/100%25.txt",
        "/%2541.txt",
        "/%41.txt",
        "/a%23b",
        "/a%3Fb",
        "/a;b",
    ),
    *("/a%3Bb", "/a%5Cb", "/%C3%A9%E2%98%83.txt", "/%c3%a9%e2%98%83.txt", "/a..b", "/end.", "/a%09b", "/%ff"),
    *("/.well-known/security.txt", "/../secret", "/%2e%2e/secret", "/docs/../../secret", "/..%2fsecret"),
)
RANGES = (
    "0-0",
    "0-",
    "2-5",
    "9-",
    "9-100",
    "10-",
    "-1",
    "-10",
    "-11",
    "-0",
    "5-2",
    "-",
    "abc",
    "",
    " 2-3",
    "0-9",
)
CONDITIONS: tuple[dict[str, str], ...] = (
    *({"If-None-Match": value} for value in ("{etag}", "W/{etag}", '"x", {etag}', '"x"', "*")),
    *({"If-Match": value} for value in ("{etag}", "W/{etag}", '"x", {etag}', '"x"', "*")),
    *(
        {"If-Range": value, "Range": "bytes=2-3"}
        for value in ("{etag}", "W/{etag}", '"x"', "Mon, 01 Jan 2001 00:00:00 GMT")
    ),
    {"If-None-Match": "{etag}", "Range": "bytes=2-3"},
    {"If-None-Match": "{etag}", "If-Match": '"x"'},
    {"If-Modified-Since": "Mon, 01 Jan 2001 00:00:00 GMT"},
    {"Range": "lines=1-2"},
    *({"Range": f"bytes={value}"} for value in RANGES),
)
DIFFERENCES: tuple[tuple[str, dict[str, str], int, int], ...] = (
    ("/.env", {}, 200, 404),
    ("/outside", {}, 200, 404),
    ("/no-index/", {}, 403, 404),
    ("/no-index", {}, 301, 404),
    ("/docs/../ten", {}, 200, 400),
    ("/docs/index", {}, 404, 200),
    ("/ten%00", {}, 400, 404),
    ("/ten%zz", {}, 400, 404),
    ("/ten", {"Range": "bytes=0-1,4-5"}, 206, 200),
    ("/ten", {"If-Unmodified-Since": "Mon, 01 Jan 2001 00:00:00 GMT"}, 412, 200),
)
"""The deliberate differences from nginx: (target, headers, nginx's status, our status)."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = write_files(tmp_path_factory.mktemp("static"), {"secret": "secret"})
    names = (
        "index.html",
        "docs/index.html",
        "no-index/a",
        ".env",
        ".well-known/security.txt",
        "app.js",
        *ODD_NAMES,
    )
    root = write_files(home / "site", {"ten": "0123456789", "empty": "", **{name: name for name in names}})
    (root / "large").write_bytes(LARGE)
    (root / "app.js.gz").write_bytes(gzip.compress(b"app.js"))
    (root / "link").symlink_to("ten")
    (root / "outside").symlink_to("../secret")
    return root


def serve_static(*options: str) -> LoadBalancer:
    return LoadBalancer("--backend", "process", *options, replicas=None)


@pytest.fixture(scope="module", name="lb")
def shared_load_balancer(site: Path) -> Iterator[LoadBalancer]:
    with serve_static("--static", str(site)) as running:
        yield running


@pytest.fixture
def nginx_port(site: Path, tmp_path: Path) -> Iterator[int]:
    port, config = free_port(), tmp_path / "nginx.conf"
    config.write_text(NGINX_CONFIG.format(home=tmp_path, root=site, port=port))

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["nginx", "-e", "/dev/null", "-c", config]) as nginx:
        try:
            eventually(is_listening, "nginx listens")
            yield port
        finally:
            nginx.kill()


@pytest.mark.skipif(shutil.which("nginx") is None, reason="nginx is not installed")
def test_responds_like_nginx(lb: LoadBalancer, nginx_port: int) -> None:
    def observe(port: int, method: str, target: str, headers: dict[str, str]) -> tuple[object, ...]:
        etag = request(port, "HEAD", "/ten").headers["etag"] if headers else ""
        response = request(port, method, target, None, {k: v.format(etag=etag) for k, v in headers.items()})
        fields = [response.headers[name] for name in ("location", "content-range", "content-encoding")]
        if response.status >= 300:
            return response.status, *fields
        return (
            response.status,
            *fields,
            response.headers["content-length"],
            hashlib.sha256(response.body).digest(),
        )

    cases: list[tuple[str, str, dict[str, str]]] = [
        *((method, target, {}) for method in ("GET", "HEAD") for target in TARGETS),
        *(
            (method, "/ten", headers)
            for method in ("GET", "HEAD")
            for headers in CONDITIONS
            if method == "GET" or "Range" not in headers
        ),
        *((method, "/ten", {}) for method in ("POST", "PUT", "DELETE", "OPTIONS")),
        *(("GET", "/app.js", {"Accept-Encoding": value}) for value in ("gzip", "gzip;q=0", "br")),
        *(("GET", "/large", {"Range": f"bytes={value}"}) for value in ("1-", "5000-9000000", "-200000")),
        ("GET", "/empty", {"Range": "bytes=0-"}),
    ]
    results = [(case, observe(nginx_port, *case), observe(lb.port, *case)) for case in cases]
    assert [result for result in results if result[1] != result[2]] == []
    for target, headers, *statuses in DIFFERENCES:
        assert [observe(port, "GET", target, headers)[0] for port in (nginx_port, lb.port)] == statuses, (
            target
        )


@pytest.mark.smoke
def test_connection_stays_usable_after_an_ignored_upgrade(lb: LoadBalancer) -> None:
    offer = b"GET /ten HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: TLS/1.2\r\n\r\n"
    with connect(lb) as client:
        client.sendall(2 * offer + b"GET /ten HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert read_all(client).count(b"\r\n\r\n0123456789") == 3


def test_page_at_an_admin_path_names_the_option(lb: LoadBalancer) -> None:
    assert b"--admin-paths" in request(lb.port, "GET", "/add", None, {"Accept": "text/html"}).body
    assert b"--admin-paths" not in request(lb.port, "GET", "/add").body


def test_wildcard_in_asset_path_gets_a_warning(site: Path) -> None:
    with serve_static("--static", str(site / "docs"), "--asset-path", "/assets/*") as lb:
        (warning,) = lb.logged(LogCode.CONFIG_WARNING)
        assert "'/assets/*'" in str(warning)


def test_static_service_is_healthy_without_replicas(lb: LoadBalancer) -> None:
    assert lb.members() == []
    assert lb.call("GET", "/lb/health").status == 200
    assert_succeeds(loadbalancer("status", "--url", url_of(lb)))
    assert lb.logged(LogCode.STATIC_LINKS_SKIPPED, links=1)


def test_pipelined_and_abandoned_downloads(lb: LoadBalancer) -> None:
    def count_sockets() -> int:
        return sum(path.is_socket() for path in Path(f"/proc/{lb.process.pid}/fd").iterdir())

    # The admin server opens a socket shortly after the start, which must not count as a leak.
    assert lb.call("GET", "/lb/health").status == 200
    before, large = count_sockets(), b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n"
    for _ in range(5):
        with connect(lb) as leaving:
            leaving.sendall(large)
            read_until(leaving, b"\r\n\r\n")
            assert leaving.recv(100_000, socket.MSG_WAITALL)
    with connect(lb) as client:
        client.sendall(2 * large + b"GET /ten HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        received = read_all(client)
    for body in (LARGE, LARGE, b"0123456789"):
        head, _, received = received.partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 ")
        is_intact, received = received.startswith(body), received[len(body) :]
        assert is_intact
    eventually(lambda: count_sockets() <= before, "the sockets of the downloads are closed")


def test_http2_http3_and_tls(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(contents := LARGE[:400_000])

    async def fetch_http3(port: int) -> bytes:
        async with connect_http3(port) as client:
            return bytes((await client.request("/file")).body)

    with serve_static("--static", str(tmp_path), "--tls-local", "--acme-host", "localhost", "--http3") as lb:
        for version in ("--http1.1", "--http2"):
            command = ["curl", "--silent", "--insecure", version, f"https://localhost:{lb.port}/file"]
            assert subprocess.run(command, capture_output=True, check=True).stdout == contents
        assert asyncio.run(fetch_http3(lb.port)) == contents


def test_asgi_lane(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(LARGE[:400_000])
    with serve_static("--static", str(tmp_path), "--lane", "asgi") as lb:
        assert lb.call("GET", "/file").body == LARGE[:400_000]


def write_version(folder: Path, name: str) -> Path:
    files = {"index.html": name, f"{name}.txt": name, f"assets/{name}.0a1b2c3d.js": name}
    return write_files(folder / name / "dist", files).parent


@pytest.mark.parametrize("workers", ["1", "2"])
def test_deploy_rollback_restart_and_prune(tmp_path: Path, workers: str) -> None:
    def fetch(target: str) -> bytes | int:
        response = request(lb.port, "GET", target)
        return response.body if response.status == 200 else response.status

    def wait_until_served(name: bytes) -> None:
        eventually(lambda: all(fetch("/") == name for _ in range(10)), f"{name!r} is served")

    options = ("--static", "dist", "--asset-path", "/assets", "--keep-versions", "2", "--workers", workers)
    state = tmp_path / "state"
    lb = LoadBalancer(
        *("--backend", "process", "--folder", str(write_version(tmp_path, "one")), *options),
        replicas=None,
        env={"XDG_STATE_HOME": str(state)},
    )
    with lb:
        assert fetch("/") == b"one"
        broken = write_files(tmp_path / "broken", {"readme": ""})
        for _ in ("missing", "empty"):
            result = deploy(url_of(lb), broken)
            assert result.returncode != 0
            assert "'dist'" in result.stderr
            write_files(broken, {"dist/.gitkeep": ""})
        assert fetch("/") == b"one"

        assert_succeeds(deploy(url_of(lb), write_version(tmp_path, "two")))
        wait_until_served(b"two")
        eventually(lambda: fetch("/one.txt") == 404, "the removed file is gone")
        assert fetch("/assets/one.0a1b2c3d.js") == b"one"
        assert_succeeds(loadbalancer("rollback", "--url", url_of(lb)))
        wait_until_served(b"one")

        assert lb.stop() == 0
        shutil.rmtree(state / "loadbalancer/static")  # It is only a cache.
        lb.start()
        assert (fetch("/"), fetch("/assets/one.0a1b2c3d.js")) == (b"one", b"one")
        eventually(lambda: fetch("/assets/two.0a1b2c3d.js") == b"two", "the other version is copied again")

        for name in ("three", "four"):  # Without a replica, there is nothing to bake.
            assert_succeeds(deploy(url_of(lb), write_version(tmp_path, name), "--bake", "3600"))
        wait_until_served(b"four")
        assert len(versions(lb)) == 2
        (objects,) = state.glob("loadbalancer/static/*/default/objects")
        eventually(lambda: len(os.listdir(objects)) == 2, "the files of the old versions are removed")
        eventually(lambda: fetch("/assets/one.0a1b2c3d.js") == 404, "their assets are gone")


def test_built_files_next_to_replicas(tmp_path: Path) -> None:
    app = write_files(tmp_path / "app", {"page": "from the replica", "source.css": "built"})
    config = f"""
        folder = '{app}'
        command = '{FILE_SERVER}'
        build-command = "sh -c 'mkdir out && cp source.css out/app.css'"
        static = {{ "/static" = "out" }}
        replicas = 1
    """
    with LoadBalancer(
        "--config", str(write_files(tmp_path, {"lb.toml": config}) / "lb.toml"), replicas=None
    ) as lb:
        lb.wait_for(LogCode.REPLICA_UP)
        assert lb.call("GET", "/static/app.css").body == b"built"
        assert lb.call("GET", "/page").body == b"from the replica"
        missing = lb.call("GET", "/static/missing.css")
        assert (missing.status, missing.error_code) == (404, None)


def test_service_gains_and_loses_its_replicas(tmp_path: Path) -> None:
    write_files(tmp_path, {"dist/index.html": "file", "page": "replica"})
    with serve_static(
        "--folder", str(tmp_path), "--static", "dist", "--replicas", "1", "--skew-window", "0"
    ) as lb:
        assert lb.call("GET", "/page").status == 404
        assert_succeeds(loadbalancer("deploy", "--command", FILE_SERVER, "--bake", "0", "--url", url_of(lb)))
        assert [lb.call("GET", path).body for path in ("/", "/page")] == [b"file", b"replica"]
        assert_succeeds(loadbalancer("rollback", "--yes", "--url", url_of(lb)))
        eventually(lambda: not lb.members(), "the replica is gone")
        assert [lb.call("GET", path).status for path in ("/", "/page")] == [200, 404]
