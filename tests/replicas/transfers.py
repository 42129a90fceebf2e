"""A server whose transfers stop halfway. Like gunicorn, it takes a FIN for the end of any request body.

A request names a directory in `X-Directory`. Once the file `gate` exists there, the second half of a download
follows or not, as that file says. The outcome of an upload is written to the file that `X-Name` names.
"""

import os
import random
import socket
import struct
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

BODY = random.Random(1).randbytes(3 << 20)
HALF = len(BODY) // 2
PART_BYTES = 1 << 16
SLOW_PART_SECONDS = 0.003


def encode_chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


def reset(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    os.close(connection.detach())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def do_GET(self) -> None:
        framing = self.headers["X-Framing"]
        if framing is None:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            return
        self.close_connection = True
        line = {"length": f"Content-Length: {len(BODY)}\r\n", "chunked": "Transfer-Encoding: chunked\r\n"}
        self.wfile.write(f"HTTP/1.1 200 OK\r\nConnection: close\r\n{line.get(framing, '')}\r\n".encode())
        encode = encode_chunk if framing == "chunked" else bytes
        self.wfile.write(encode(BODY[:HALF]))
        ending = self.wait_for_gate()
        if ending == "finish":
            self.wfile.write(encode(BODY[HALF:]) + encode(b""))
        elif ending == "reset":
            reset(self.connection)

    def wait_for_gate(self) -> str:
        for _ in range(10_000):
            with suppress(FileNotFoundError):
                if ending := Path(self.headers["X-Directory"], "gate").read_text():
                    return ending
            time.sleep(0.03)
        return "reset"

    def do_POST(self) -> None:
        report = Path(self.headers["X-Directory"], self.headers["X-Name"])
        report.touch()
        if self.path == "/early":
            self.wfile.write(b"HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n")
        elif self.path == "/tunnel":
            self.wfile.write(b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: tcp\r\n\r\n")
        try:
            report.write_text("whole" if self.read_body() == BODY else "cut")
        except OSError:
            report.write_text("error")
            raise
        if self.path != "/early":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    def read_body(self) -> bytearray:
        if "Transfer-Encoding" not in self.headers:
            return self.read(int(self.headers.get("Content-Length", 2 * len(BODY))))
        body = bytearray()
        while size := int(self.rfile.readline().strip() or b"0", 16):
            body += self.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body

    def read(self, size: int) -> bytearray:
        data = bytearray()
        while part := self.rfile.read(min(size - len(data), PART_BYTES)):
            data += part
            time.sleep(float(self.headers["X-Delay"]) * len(part) / PART_BYTES)
        return data


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
