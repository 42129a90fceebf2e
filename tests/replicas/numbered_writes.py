"""A site that stores a file and then a row for each `POST /NUMBER`, in PostgreSQL, MariaDB or Redis.

The arguments are the kind of database, its host and port, and the address to listen on. The heartbeat queries
the database. The site speaks the protocols itself, so that its image needs no package.
"""

import json
import os
import signal
import socket
import struct
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BufferedRWPair
from pathlib import Path

KIND, HOST, PORT, ADDRESS = sys.argv[1:]
UPLOADS = Path("uploads")


def query_postgresql(stream: BufferedRWPair, statement: str) -> list[str]:
    def read_rows() -> list[str]:
        rows: list[str] = []
        while True:
            kind, size = struct.unpack("!cI", stream.read(5))
            body = stream.read(size - 4)
            assert kind != b"E", body
            if kind == b"Z":
                return rows
            if kind == b"D":
                rows.append(body[6:].decode())

    def send(kind: bytes, body: bytes) -> None:
        stream.write(kind + struct.pack("!I", len(body) + 4) + body)
        stream.flush()

    send(b"", b"\0\3\0\0user\0postgres\0\0")
    read_rows()
    send(b"Q", statement.encode() + b"\0")
    rows = read_rows()
    send(b"X", b"")
    return rows


def query_mariadb(stream: BufferedRWPair, statement: str) -> list[str]:
    def read() -> bytes:
        packet = stream.read(int.from_bytes(stream.read(4)[:3], "little"))
        assert packet[0] != 0xFF, packet
        return packet

    def send(number: int, packet: bytes) -> None:
        stream.write(len(packet).to_bytes(3, "little") + bytes([number]) + packet)
        stream.flush()

    read()
    send(1, struct.pack("<IIB23x", 0x8208, 1 << 24, 33) + b"root\0\0shop\0")
    read()
    send(0, b"\3" + statement.encode())

    rows = []
    if read()[0]:
        while read()[0] != 0xFE:  # These packets describe the columns.
            pass
        while (packet := read())[0] != 0xFE:
            rows.append(packet[1 : 1 + packet[0]].decode())
    send(0, b"\1")
    return rows


def query_redis(stream: BufferedRWPair, statement: str) -> list[str]:
    stream.write(f"{statement}\r\n".encode())
    stream.flush()
    reply = stream.readline()
    assert not reply.startswith(b"-"), reply
    count = int(reply[1:]) if reply.startswith(b"*") else 0
    return [stream.readline().strip().decode() for _ in range(2 * count)][1::2]


def query(sql: str, redis: str) -> list[str]:
    with socket.create_connection((HOST, int(PORT))) as connection, connection.makefile("rwb") as stream:
        if KIND == "redis":
            return query_redis(stream, redis)
        return query_mariadb(stream, sql) if KIND == "mariadb" else query_postgresql(stream, sql)


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        self.respond(query("CREATE TABLE numbers (number integer PRIMARY KEY)", "PING"))

    def do_POST(self) -> None:
        number = int(self.path[1:])
        (UPLOADS / str(number)).write_text(str(number))
        self.respond(query(f"INSERT INTO numbers VALUES ({number})", f"SADD numbers {number}"))

    def do_GET(self) -> None:
        if self.path != "/contents":
            self.respond(query("SELECT 1", "PING"))
            return
        rows = query("SELECT number FROM numbers", "SMEMBERS numbers")
        self.respond([rows, [path.name for path in UPLOADS.iterdir() if path.read_text() == path.name]])

    def respond(self, value: object) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *arguments: object) -> None:
        pass


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    ThreadingHTTPServer((ADDRESS, int(os.environ.get("PORT", "5000"))), Handler).serve_forever()
