"""Certificates, error pages and JSON bodies, as people save them."""

import ssl
from pathlib import Path

import pytest
import trustme
from cryptography.hazmat.primitives import serialization
from structlog.testing import capture_logs

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.errors import BadRequestError
from loadbalancer.local_response import LocalResponse
from loadbalancer.proxy.message.error_pages import CACHE_SECONDS, ErrorPages, negotiate_error_response
from loadbalancer.proxy.tls.context import CertificateError, KeyPair, create_tls_context

BROWSER_REQUEST = b"GET / HTTP/1.1\r\nAccept: text/html\r\n\r\n"


@pytest.fixture(scope="module")
def pair() -> KeyPair:
    issued = trustme.CA().issue_cert("localhost")
    return KeyPair(issued.cert_chain_pems[0].bytes(), issued.private_key_pem.bytes())


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig", "cp1252"])
def test_pem_files_saved_on_windows_are_accepted(tmp_path: Path, pair: KeyPair, encoding: str) -> None:
    for name, data in (("cert", pair.cert), ("key", pair.key)):
        (tmp_path / name).write_text(f"friendlyName: Müller\n{data.decode()}", encoding, newline="\r\n")
    loaded = create_tls_context(KeyPair.from_files(str(tmp_path / "cert"), str(tmp_path / "key"))).pair
    assert loaded.cert.endswith(pair.cert)
    assert loaded.key.endswith(pair.key)


def test_a_chain_that_powershell_has_appended_is_not_dropped_silently(tmp_path, pair):
    (tmp_path / "cert").write_bytes(pair.cert + pair.cert.decode().encode("utf-16-le"))
    (tmp_path / "key").write_bytes(pair.key)
    with pytest.raises(CertificateError, match=r"/cert: .*UTF-8"):
        KeyPair.from_files(str(tmp_path / "cert"), str(tmp_path / "key"))


@pytest.mark.parametrize("binary", ["cert", "key"])
def test_a_der_file_is_named_with_its_format(tmp_path: Path, pair: KeyPair, binary: str) -> None:
    key = serialization.load_pem_private_key(pair.key, None).private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    der = {"cert": ssl.PEM_cert_to_DER_cert(pair.cert.decode()), "key": key}
    for name, data in {"cert": pair.cert, "key": pair.key, binary: der[binary]}.items():
        (tmp_path / name).write_bytes(data)
    with pytest.raises(CertificateError, match=f"/{binary}: .*DER"):
        create_tls_context(KeyPair.from_files(str(tmp_path / "cert"), str(tmp_path / "key")))


@pytest.mark.parametrize(
    ("page", "content_type"),
    [
        ("Gleich zurück".encode("cp1252"), "text/html"),
        ("Gleich zurück".encode("utf-16"), "text/html"),
        ("Back soon".encode("utf-16-le"), "text/html"),
        ('<link href="a.css" charset="utf-8">zurück'.encode(), "text/html; charset=utf-8"),
        ('<meta charset="iso-8859-1">zurück'.encode(), "text/html; charset=utf-8"),
    ],
)
def test_an_error_page_is_declared_as_utf8_exactly_when_it_is(
    tmp_path: Path, page: bytes, content_type: str
) -> None:
    (tmp_path / "503.html").write_bytes(page)
    response = negotiate_error_response(
        LocalResponse(503, b"", ()), BROWSER_REQUEST, ErrorPages(str(tmp_path), lambda: 0.0)
    )
    assert (response.body, dict(response.headers)["Content-Type"]) == (page, content_type)


def test_misnamed_error_pages_are_logged_once(tmp_path: Path) -> None:
    for name in ("503.htm", "50x.html", "502.html", "4xx.html", "maintenance.html", "logo.png"):
        (tmp_path / name).write_text("page")
    now = 0.0
    with capture_logs() as records:
        pages = ErrorPages(str(tmp_path), lambda: now)
        assert [Path(record["file"]).name for record in records] == ["503.htm", "50x.html"]
        (tmp_path / "503.html.txt").write_text("page")
        now += CACHE_SECONDS
        assert pages.find(503, maintenance=False) is None
    assert [Path(record["file"]).name for record in records[2:]] == ["503.html.txt"]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b'{"token": "secret",\n "n" 1}', "line 2, column 6"),
        ("{\u201ctoken\u201d: \u201csecret\u201d}".encode(), r"line 1, column 2\b.*U\+201C"),
        (b'{"a": "secret\xe4"}', "byte 14 .* UTF-8"),
    ],
)
def test_invalid_json_is_refused_with_its_position(body: bytes, expected: str) -> None:
    with pytest.raises(BadRequestError, match=expected) as caught:
        parse_json_object(body, example="{}")
    assert "secret" not in str(caught.value)
