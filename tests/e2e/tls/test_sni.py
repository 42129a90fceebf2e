"""Certificate selection by SNI, from a shared ACME folder and from files."""

import signal
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from loadbalancer.proxy.tls.storage import write_storage_file
from tests.support.harness import LoadBalancer, eventually, replica_command
from tests.support.raw import connect, connect_tls
from tests.support.tls.clients import get_over_http1, request_over_http2

UNREACHABLE_DIRECTORY = "https://127.0.0.1:9/directory"
"""No CA listens there, so the load balancer only uses certificates that are in the folder."""


class SharedCertificates:
    """A certificate folder that another load balancer maintains."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "127.0.0.1-9"
        self.authority = trustme.CA()
        self.trust = ssl.create_default_context()
        self.trust.set_alpn_protocols(["h2", "http/1.1"])
        self.authority.configure_trust(self.trust)
        self.own = folder / "own.pem"
        self.own.write_bytes(self.issue("own.example.com", "both.example.com"))

    def issue(self, *names: str) -> bytes:
        return self.authority.issue_cert(*names).private_key_and_cert_chain_pem.bytes()

    def store(self, host: str) -> None:
        write_storage_file(self.folder / f"{host}.pem", self.issue(host))

    def connect(self, lb: LoadBalancer, host: str) -> ssl.SSLSocket:
        return connect_tls(lb.port, host, self.trust)

    def serial(self, lb: LoadBalancer, host: str) -> str:
        with self.connect(lb, host) as connection:
            return str((connection.getpeercert() or {})["serialNumber"])


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> SharedCertificates:
    return SharedCertificates(tmp_path_factory.mktemp("shared"))


@pytest.fixture(scope="module", params=["fast", "asgi", "workers"])
def lb(shared: SharedCertificates, request: pytest.FixtureRequest) -> Iterator[LoadBalancer]:
    lane = ("--workers", "2") if request.param == "workers" else ("--lane", request.param)
    options = (
        *(
            "--acme-email",
            "me@example.org",
            "--acme-directory",
            UNREACHABLE_DIRECTORY,
            "--acme-host",
            "a.example.com",
        ),
        *("--acme-folder", str(shared.folder.parent), "--hsts", "600", "--command", replica_command("odd")),
        *("--tls-cert", str(shared.own), "--tls-key", str(shared.own)),
    )
    shared.store("a.example.com")
    with LoadBalancer(*lane, *options, replicas=1) as running:
        yield running


def test_uses_certificate_renewed_by_peer(lb: LoadBalancer, shared: SharedCertificates) -> None:
    before = shared.serial(lb, "a.example.com")
    shared.store("a.example.com")
    eventually(lambda: shared.serial(lb, "a.example.com") != before, "the renewed certificate is in use")
    assert shared.serial(lb, "own.example.com") == shared.serial(lb, "both.example.com")


def test_uncovered_host_gets_421(lb: LoadBalancer, shared: SharedCertificates) -> None:
    def ask(host: str, authority: str) -> tuple[int, bytes]:
        return request_over_http2(shared.connect(lb, host), "/x", authority=authority)["/x"]

    assert ask("own.example.com", "both.example.com")[0] == 200
    assert ask("own.example.com", f"OWN.example.com:{lb.port}")[0] == 200
    status, body = ask("own.example.com", "a.example.com")
    assert status == 421
    assert b"a.example.com" in body
    assert ask("a.example.com", "own.example.com")[0] == 421


def test_accepts_fragmented_client_hello(lb: LoadBalancer, shared: SharedCertificates) -> None:
    to_server = ssl.MemoryBIO()
    client = shared.trust.wrap_bio(ssl.MemoryBIO(), to_server, server_hostname="a.example.com")
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    hello = to_server.read()
    with connect(lb) as connection:
        for part in (hello[:1], hello[1:4], hello[4:60], hello[60:]):
            connection.sendall(part)
            time.sleep(0.05)  # so that each is a packet of its own
        assert connection.recv(1) == b"\x16", "the server says hello"


def test_sends_hsts_once(lb: LoadBalancer, shared: SharedCertificates) -> None:
    shared.trust.set_alpn_protocols(["http/1.1"])
    responses = [
        get_over_http1(shared.connect(lb, "a.example.com"), path) for path in ("/x", "/download?bytes=99999")
    ]
    shared.trust.set_alpn_protocols(["h2", "http/1.1"])
    for response in responses:
        assert response.lower().count("\r\nstrict-transport-security: max-age=600\r\n") == 1


@pytest.mark.parametrize("lane", [("--workers", "2"), ("--lane", "fast"), ("--lane", "asgi")], ids=" ".join)
def test_selects_among_manual_certificates(
    lane: tuple[str, ...], shared: SharedCertificates, tmp_path: Path
) -> None:
    one, two = hosts = ("one.example.com", "two.example.com")
    files = {host: str(tmp_path / host) for host in hosts}
    unverified = ssl.create_default_context()
    unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
    unverified.set_alpn_protocols(["h2"])

    def renew() -> None:
        for host, file in files.items():
            Path(file).write_bytes(shared.issue(host))

    def served(running: LoadBalancer, host: str) -> list[str]:
        """Return the hosts of the certificate that a client gets."""
        with connect_tls(running.port, host, unverified) as connection:
            certificate = connection.getpeercert(binary_form=True) or b""
        return [name for name in hosts if name.encode() in certificate]

    renew()
    options = [word for file in files.values() for word in ("--tls-cert", file, "--tls-key", file)]
    with LoadBalancer(*lane, *options, replicas=0) as lb:
        assert served(lb, two) == [two]
        for host in (one, "other.example.com", "127.0.0.1"):
            assert served(lb, host) == [one]
            responses = request_over_http2(connect_tls(lb.port, host, unverified), "/rep", authority=host)
            assert responses["/rep"][0] == 200
        assert request_over_http2(shared.connect(lb, one), "/rep", authority=two)["/rep"][0] == 421

        before = {host: shared.serial(lb, host) for host in hosts}
        renew()
        lb.process.send_signal(signal.SIGHUP)
        eventually(lambda: all(shared.serial(lb, host) != before[host] for host in hosts), "both are renewed")
