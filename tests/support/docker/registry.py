"""An image registry on loopback, from which a real engine can pull."""

import gzip
import hashlib
import io
import json
import socket
import tarfile
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TLS_HANDSHAKE = b"\x16"


def build_registry_responses(text: str) -> dict[str, tuple[str, bytes]]:
    """Make an image with one file, and return the pages of its registry: type and content by path."""
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w") as archive:
        entry = tarfile.TarInfo("hello")
        entry.size = len(text)
        archive.addfile(entry, io.BytesIO(text.encode()))
    layer = gzip.compress(raw.getvalue())

    def digest(content: bytes) -> str:
        return f"sha256:{hashlib.sha256(content).hexdigest()}"

    rootfs = {"type": "layers", "diff_ids": [digest(raw.getvalue())]}
    config = json.dumps({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}).encode()
    kind = "application/vnd.docker.distribution.manifest.v2+json"
    parts = [
        {"mediaType": media, "size": len(content), "digest": digest(content)}
        for media, content in (
            ("application/vnd.docker.container.image.v1+json", config),
            ("application/vnd.docker.image.rootfs.diff.tar.gzip", layer),
        )
    ]
    manifest = json.dumps(
        {"schemaVersion": 2, "mediaType": kind, "config": parts[0], "layers": parts[1:]}
    ).encode()
    blobs = {digest(content): ("application/octet-stream", content) for content in (config, layer)}
    return {
        "/v2/": ("application/json", b"{}"),
        "/v2/hello/manifests/1": (kind, manifest),
        f"/v2/hello/manifests/{digest(manifest)}": (kind, manifest),
        **{f"/v2/hello/blobs/{name}": blob for name, blob in blobs.items()},
    }


class FakeRegistry(BaseHTTPRequestHandler):
    """A registry with one image."""

    pages: dict[str, tuple[str, bytes]]

    def handle(self) -> None:
        # The engine tries TLS first. The containerd store falls back only after a response in HTTP.
        if self.connection.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE:
            self.connection.recv(65536)
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        else:
            super().handle()

    def do_GET(self) -> None:
        kind, content = self.pages.get(self.path, ("application/json", b'{"errors": []}'))
        self.send_response(200 if self.path in self.pages else 404)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("Docker-Content-Digest", f"sha256:{hashlib.sha256(content).hexdigest()}")
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_HEAD = do_GET  # noqa: N815 - the name that http.server calls

    def log_message(self, *args: object) -> None:
        pass


class WritableRegistry(FakeRegistry):
    """A registry that adds to `FakeRegistry.pages` what `docker push` sends."""

    def do_POST(self) -> None:
        self._accept(202, f"/v2/hello/blobs/uploads/{uuid.uuid4()}")

    def do_PATCH(self) -> None:
        self.pages[self.path] = "", self._read_body()
        self._accept(202, self.path, self.pages[self.path][1])

    def do_PUT(self) -> None:
        path = self.path.partition("?")[0]
        content = self.pages.pop(path, ("", b""))[1] if "/uploads/" in path else b""
        content += self._read_body()

        kind = path.split("/")[3]
        location = f"/v2/hello/{kind}/sha256:{hashlib.sha256(content).hexdigest()}"
        self.pages[path] = self.pages[location] = self.headers["Content-Type"] or "", content
        self._accept(201, location, content)

    def _read_body(self) -> bytes:
        if "Content-Length" in self.headers:
            return self.rfile.read(int(self.headers["Content-Length"]))

        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size + 2)[:-2])
        self.rfile.readline()
        return b"".join(chunks)

    def _accept(self, status: int, location: str, content: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Location", location)
        self.send_header("Range", f"0-{max(0, len(content) - 1)}")
        self.send_header("Docker-Content-Digest", f"sha256:{hashlib.sha256(content).hexdigest()}")
        self.send_header("Content-Length", "0")
        self.end_headers()


@contextmanager
def serve_registry(handler: type[FakeRegistry] = FakeRegistry) -> Iterator[str]:
    """Serve `FakeRegistry.pages`, and yield the name of the image."""
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as registry:
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{registry.server_port}/hello:1"
        finally:
            registry.shutdown()
