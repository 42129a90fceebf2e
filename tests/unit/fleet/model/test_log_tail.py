"""The log tail that is quoted when a replica exits."""

import subprocess
import sys

import pytest

from loadbalancer.api.problems import split_output
from loadbalancer.fleet.health.log_filter import HeartbeatLogFilter
from loadbalancer.fleet.rules.exit_reasons import MAX_QUOTED_CHARS, extract_log_tail

NODE = """node:internal/modules/cjs/loader:1143
  throw err;
  ^

Error: Cannot find module 'express'
Require stack:
- /app/index.js
    at Module._resolveFilename (node:internal/modules/cjs/loader:1140:15) {
  code: 'MODULE_NOT_FOUND',
}

Node.js v18.19.0
"""
GUNICORN = """[8] [ERROR] Exception in worker process
Traceback (most recent call last):
  File "app.py", line 1, in <module>
    connect()
    ~~~~~~~^^
psycopg.OperationalError: connection refused
[8] [INFO] Worker exiting (pid: 8)
connection refused
[7] [INFO] Control socket listening
[7] [ERROR] Worker (pid:8) exited with code 3
[7] [ERROR] Shutting down: Master
[7] [ERROR] Reason: Worker failed to boot.
"""
DJANGO = """Traceback (most recent call last):
  File "/my state/shop.folders/20260102-030405-399fd7b9/shop/settings.py", line 9, in <module>
    a | b
  File "/app/.venv/lib/python3.11/site-packages/environ.py", line 3, in get
    raise error
django.ImproperlyConfigured: no key
"""
NODE_SYNTAX = """/app/server.js:1
const a = {;
           ^

SyntaxError: Unexpected token ';'
    at wrapSafe (node:internal/modules/cjs/loader:1464:18)
"""
NODE_HEAP = """<--- JS stacktrace --->

FATAL ERROR: Reached heap limit
----- Native stack trace -----

""" + "".join(f"{frame:2}: 0xb78db3 node::OOMErrorHandler(char const*) [node]\n" for frame in range(1, 15))
GO = "panic: no database\n\ngoroutine 1 [running]:\nmain.main()\n\t/app/main.go:12 +0x25\nexit status 2"

NOT_FOUND_LINE = "127.0.0.1 - - [25/Dec/2026 02:00:00] code 404, message File not found"
ACCESS_LINE = '127.0.0.1 - - [25/Dec/2026 02:00:00] "GET {} HTTP/1.1" 404 -'
HEARTBEAT = [NOT_FOUND_LINE, ACCESS_LINE.format("/heartbeat")]


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (NODE, "Error: Cannot find module 'express'"),
        (NODE_HEAP, "FATAL ERROR: Reached heap limit"),
        (GUNICORN, "\n".join(GUNICORN.splitlines()[2:6])),
        (GO, "panic: no database\n /app/main.go:12 +0x25"),
        (
            DJANGO,
            '  File "shop/settings.py", line 9, in <module>\n    a | b\ndjango.ImproperlyConfigured: no key',
        ),
        (NODE_SYNTAX, "/app/server.js:1\nconst a = {;\n           ^\nSyntaxError: Unexpected token ';'"),
        ("\u2009ELIFECYCLE\u2009 failed", "ELIFECYCLE  failed"),
        ("KeyError: 'old'\n1\n2\n3\n4\n5", "1\n2\n3\n4\n5"),
        ("\n".join(["no licence", *HEARTBEAT * 9]), "no licence"),
        ("\x1b[31mred\x1b[0m \x1b[2J\r\x9b\u202eö", "red \\x1b[2J\\r\\x9b\\u202eö"),
        ("x" * 60_000, "x" * MAX_QUOTED_CHARS + "…"),
    ],
    ids=[
        "node",
        "node heap",
        "gunicorn",
        "go",
        "own frame",
        "node syntax",
        "thin space",
        "old error",
        "requests",
        "control characters",
        "long",
    ],
)
def test_log_tail_keeps_informative_lines(output: str, expected: str) -> None:
    assert split_output(extract_log_tail(output.split("\n"))) == expected.split("\n")


@pytest.mark.parametrize("count", [6, 60])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["Traceback (most recent call last):", '  File "app.py", line 4'], GUNICORN.splitlines()[-4:]),
        ([], ["    at load (/srv/app.js:4:1)"]),
    ],
    ids=["python", "node"],
)
def test_long_exception_keeps_its_name_its_start_and_its_place(before, after, count):
    message = [f"setting_{number}" for number in range(count)]

    quoted = split_output(extract_log_tail([*before, "ValidationError: missing", *message, *after]))

    assert {"ValidationError: missing", message[0], message[-1]} <= set(quoted)
    assert any("app." in line for line in quoted)
    assert len(quoted) <= 12


def test_exception_that_the_program_has_survived_is_left_out():
    records = [f"2026-01-02 03:04:0{second} job done" for second in range(5)]

    assert split_output(extract_log_tail([DJANGO, *records])) == records


def test_log_tail_keeps_last_line_of_traceback() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", "import json; json.loads('')"], capture_output=True, text=True
    )
    location, *_, error = split_output(extract_log_tail([ended.stderr]))
    assert '"<string>", line 1' in location
    assert error == ended.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("path", "line", "is_health_check"),
    [
        ("/heartbeat", '"\x1b[33mGET /heartbeat HTTP/1.1\x1b[0m" 404 -', True),
        ("/heartbeat", "Not Found: /heartbeat", True),
        ("/heartbeat", "http://127.0.0.1:22242/heartbeat not found", True),
        ("/heartbeat", "http://shop.test/api/heartbeat not found", False),
        ("/up", "GET /up 200 1.2 ms - 2", True),
        ("/up", '{"method":"GET","url":"/up","status":200}', True),
        ("/up", ACCESS_LINE.format("/upload"), False),
        ("/up", "GET /up failed: no database", False),
        ("/", ACCESS_LINE.format("/"), False),
        ("/", ACCESS_LINE.format("/") + ' "loadbalancer-heartbeat"', True),
    ],
)
def test_recognizes_health_check_lines(path: str, line: str, is_health_check: bool) -> None:
    assert HeartbeatLogFilter(path).partition([line]) == (([], [line]) if is_health_check else ([line], []))


def test_keeps_lines_of_one_request_together() -> None:
    sorter, visit = HeartbeatLogFilter("/heartbeat"), [NOT_FOUND_LINE, ACCESS_LINE.format("/shop")]
    assert [own for line in HEARTBEAT + visit + HEARTBEAT for own in sorter.partition([line])[0]] == visit
