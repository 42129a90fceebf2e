"""The ACME client against a fake CA that fails in various ways."""

import http.server
import json
import ssl
import threading
from base64 import urlsafe_b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest
import trustme
from acme.client import _renewal_info_path_component
from cryptography import x509

from loadbalancer.platform.certificates.acme_client import AcmeClient
from loadbalancer.platform.certificates.schedule import IssuanceError, IssuanceFailure
from loadbalancer.proxy.tls.storage import CertificateStorage
from loadbalancer.util.clock_and_random import wall_time
from tests.support.assertions import assert_mentions
from tests.support.harness import free_port

pytestmark = pytest.mark.slow

RATE_LIMITED = b'{"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many certificates"}'


class FakeAcmeHandler(http.server.BaseHTTPRequestHandler):
    """Sends the same response to every request, except on the paths that it knows."""

    answer: tuple[int, dict[str, str], bytes]
    known: ClassVar[dict[str, object]] = {}
    orders: ClassVar[list[dict[str, Any]]] = []

    def do_POST(self) -> None:
        payload = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["payload"]
        if self.path == "/order":
            self.orders.append(json.loads(urlsafe_b64decode(payload + "==")))
        self.do_GET()

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        status, headers, body = self.answer
        if self.path in self.known:
            headers = {"Replay-Nonce": "bm9uY2Uh", "Location": "/1", "Content-Type": "application/json"}
            status, body = 201, json.dumps(self.known[self.path]).encode()
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *args: object) -> None:
        pass


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    FakeAcmeHandler.known, FakeAcmeHandler.orders = {}, []
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path(str(tmp_path / "root.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    issuer.issue_cert("localhost").configure_cert(context)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), FakeAcmeHandler) as running:
        running.socket = context.wrap_socket(running.socket, server_side=True)
        threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
        yield f"https://localhost:{running.server_port}/directory"
        running.shutdown()


def make_acme_client(folder: Path, directory: str, root: str = "root.pem", profile: str = "") -> AcmeClient:
    kept = CertificateStorage(folder)
    waits: list[float] = []
    return AcmeClient(
        directory=directory,
        email="me@example.org",
        root=root and str(folder / root),
        account_key=kept.ensure_account_key,
        publish_challenge=kept.publish_challenge,
        clock=lambda: wall_time() + sum(waits),
        sleep=waits.append,
        has_http_port=True,
        profile=profile,
    )


def order_and_fail(
    folder: Path, directory: str, host: str = "example.com", present: bytes = b"", **options: str
) -> IssuanceError:
    with pytest.raises(IssuanceError) as raised:
        make_acme_client(folder, directory, **options).issue(host, 0, present)
    return raised.value


@pytest.mark.parametrize(
    ("status", "headers", "body", "detail", "wait"),
    [
        (429, {"Retry-After": "3600"}, RATE_LIMITED, "too many certificates", 3600),
        (503, {"Retry-After": "Fri, 01 Jan 2100 00:00:00 GMT"}, b"", "", 1e9),
        (429, {"Retry-After": "soon"}, RATE_LIMITED, "too many certificates", 0),
        (200, {"Content-Type": "text/html"}, b"<p>", "", 0),
        (200, {"Content-Type": "application/json"}, b"{}", "", 0),
        (200, {"Content-Type": "application/json"}, b"[]", "", 0),
    ],
)
def test_reports_ca_error_response(
    tmp_path: Path, server: str, status: int, headers: dict[str, str], body: bytes, detail: str, wait: float
) -> None:
    FakeAcmeHandler.answer = status, headers, body
    error = order_and_fail(tmp_path, server)
    assert (
        error.code
        is {429: IssuanceFailure.REFUSED, 503: IssuanceFailure.BUSY, 200: IssuanceFailure.INVALID_RESPONSE}[
            status
        ]
    )
    assert detail in str(error)
    assert error.is_counted == (status == 429)
    assert error.retry_after >= wait
    assert (error.retry_after > 0) == (wait > 0)


def test_reports_setup_and_connection_errors(tmp_path: Path, server: str) -> None:
    untrusted = order_and_fail(tmp_path, server, root="")
    assert untrusted.code is IssuanceFailure.UNTRUSTED
    assert "--acme-root" in str(untrusted)
    unreachable = order_and_fail(tmp_path, f"https://127.0.0.1:{free_port()}/directory", root="")
    assert unreachable.code is IssuanceFailure.UNREACHABLE
    assert not unreachable.is_counted
    assert "--acme-root" not in str(unreachable)
    assert_mentions(str(order_and_fail(tmp_path, server, root="nowhere.pem")), "--acme-root", "nowhere.pem")
    (tmp_path / "account.key").write_text("damaged")
    assert "account.key" in str(order_and_fail(tmp_path, server))


@pytest.fixture
def modern(server: str) -> str:
    """A CA with profiles and renewal information (ARI), which records orders and rejects them."""
    paths = {"newNonce": "/nonce", "newAccount": "/account", "newOrder": "/order", "renewalInfo": "/advice"}
    urls = {name: server.replace("/directory", path) for name, path in paths.items()}
    meta = {"profiles": {"classic": "", "shortlived": ""}}
    FakeAcmeHandler.known = {"/directory": {**urls, "meta": meta}, "/nonce": {}, "/account": {}}
    FakeAcmeHandler.answer = 409, {}, b'{"type": "urn:ietf:params:acme:error:alreadyReplaced"}'
    return server


def test_ip_addresses_use_shortlived_profile(tmp_path: Path, modern: str) -> None:
    assert order_and_fail(tmp_path, modern, "203.0.113.7").is_counted
    order_and_fail(tmp_path, modern, profile="classic")
    assert FakeAcmeHandler.orders == [
        {"identifiers": [{"type": "ip", "value": "203.0.113.7"}], "profile": "shortlived"},
        {"identifiers": [{"type": "dns", "value": "example.com"}], "profile": "classic"},
    ]
    assert_mentions(str(order_and_fail(tmp_path, modern, profile="long")), "classic", "shortlived")


def test_uses_renewal_info_and_replaces_field(tmp_path: Path, modern: str) -> None:
    present = trustme.CA().issue_cert("example.com").private_key_and_cert_chain_pem.bytes()
    name = _renewal_info_path_component(x509.load_pem_x509_certificate(present))
    with pytest.raises(IssuanceError):
        make_acme_client(tmp_path, modern).get_renewal_info(present)
    window = {"start": "2001-09-09T01:46:40Z", "end": "2001-09-09T01:46:50Z"}
    FakeAcmeHandler.known[f"/advice/{name}"] = {"suggestedWindow": window}
    assert make_acme_client(tmp_path, modern).get_renewal_info(present).renew_at == pytest.approx(
        1e9 + 5, abs=5
    )
    order_and_fail(tmp_path, modern, present=present)
    assert [order.get("replaces") for order in FakeAcmeHandler.orders] == [name, None], (
        "a refusal costs no order"
    )
