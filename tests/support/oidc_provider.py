"""A minimal OpenID Connect provider on loopback, at which one user is always signed in."""

import base64
import json
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlencode, urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

EMAIL = "ann@example.com"


def _encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class _Provider(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.issuer = f"http://127.0.0.1:{self.server_port}"
        self.key = rsa.generate_private_key(65537, 2048)
        self.authorizations: dict[str, dict[str, str]] = {}

    def issue_id_token(self, authorization: dict[str, str]) -> str:
        claims = {
            "iss": self.issuer,
            "aud": authorization["client_id"],
            "nonce": authorization.get("nonce", ""),
            "exp": int(time.time()) + 3600,
            "sub": "ann",
            "email": EMAIL,
            "email_verified": True,
        }
        signed = ".".join(_encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
        return f"{signed}.{_encode(self.key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"


class _Handler(BaseHTTPRequestHandler):
    server: _Provider

    def do_GET(self) -> None:
        url, issuer = urlsplit(self.path), self.server.issuer
        if url.path == "/authorize":
            query, code = dict(parse_qsl(url.query)), secrets.token_hex()
            self.server.authorizations[code] = query
            self.send_response(302)
            result = urlencode({"code": code, "state": query["state"]})
            self.send_header("Location", f"{query['redirect_uri']}?{result}")
            self.end_headers()
        elif url.path == "/keys":
            modulus = self.server.key.public_key().public_numbers().n.to_bytes(256)
            self.send_json({"keys": [{"kty": "RSA", "alg": "RS256", "n": _encode(modulus), "e": "AQAB"}]})
        else:
            self.send_json(
                {
                    "issuer": issuer,
                    "authorization_endpoint": f"{issuer}/authorize",
                    "token_endpoint": f"{issuer}/token",
                    "jwks_uri": f"{issuer}/keys",
                    "id_token_signing_alg_values_supported": ["RS256"],
                }
            )

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        token = self.server.issue_id_token(self.server.authorizations.pop(form["code"]))
        self.send_json({"access_token": "a", "token_type": "Bearer", "expires_in": 3600, "id_token": token})

    def send_json(self, document: object) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def oidc_provider() -> Iterator[str]:
    """Run the provider, and yield its issuer URL."""
    with _Provider() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.issuer
        finally:
            server.shutdown()
