"""The messages. Most have one unusual feature, so that a proxy's objection to it hides no other."""

import tomllib
from dataclasses import replace
from pathlib import Path

from loadbalancer.proxy.message.raw_head import Header
from tests.support.peers.wire import Message

GET = Message(b"GET /a?b=c")
POST = Message(b"POST /a", [(b"Content-Type", b"text/plain")], b"hello")
OK = Message(b"200", [(b"Content-Type", b"text/plain")], b"hello")

_TE = (b"TE", b"trailers")
_SUM = [(b"X-Sum", b"5d41")]
_ANNOUNCED_SUM = [(b"Trailer", b"X-Sum")]
_VISIBLE_BYTES = bytes([*range(0x21, 0x7F), *range(0x80, 0x100)])


def _parse(text: str) -> list[Header]:
    fields = [field.strip().encode().partition(b": ") for field in text.strip().replace("\n", "|").split("|")]
    return [(name, value) for name, _, value in fields]


_REQUEST_HEADERS = _parse("""
    Accept: */* | Accept-Charset: utf-8 | Accept-Encoding: br | Accept-Language: de | Authorization: Bearer a
    Access-Control-Request-Headers: x-a | Access-Control-Request-Method: PUT | Cache-Control: no-cache
    Baggage: a=1 | Content-Digest: sha-256=:YQ==: | Content-Encoding: gzip | Content-Language: de | DNT: 1
    Content-MD5: YQ== | Content-Range: bytes 0-4/9 | Cookie: a=1; b=2 | Date: Mon, 01 Jan 2024 00:00:00 GMT
    Depth: 1 | Destination: http://site.test/b | From: a@site.test | Idempotency-Key: "1" | If: (<urn:a>)
    If-Match: "a" | If-None-Match: W/"b" | If-Range: "c" | Last-Event-ID: 7 | Lock-Token: <urn:a>
    If-Modified-Since: Mon, 01 Jan 2024 00:00:00 GMT | Origin: null | Overwrite: F | Pragma: no-cache
    Prefer: wait=1 | Priority: u=1, i | Range: bytes=0- | Referer: http://site.test/ | Sec-Fetch-Mode: cors
    Sec-CH-UA: "A";v="1" | Upgrade-Insecure-Requests: 1 | Upload-Offset: 0 | User-Agent: a/1 (b; c)
    X-Amz-Date: 20240101T000000Z | X-Api-Key: a | X-CSRF-Token: a | X-HTTP-Method-Override: PUT
    X-Request-Id: a | X-Requested-With: XMLHttpRequest
""")

_RESPONSE_HEADERS = _parse("""
    Accept-Ranges: bytes | Access-Control-Allow-Origin: * | Age: 1 | Allow: GET | Alt-Svc: clear | DAV: 1, 2
    Cache-Control: public, max-age=1 | Clear-Site-Data: "*" | Content-Disposition: inline; filename="ä.txt"
    Content-Encoding: br | Content-Language: de | Content-Location: /b | Content-Security-Policy: img-src *
    Date: Mon, 01 Jan 2024 00:00:00 GMT | ETag: W/"a" | Last-Modified: Mon, 01 Jan 2024 00:00:00 GMT
    Expires: 0 | Link: </a>; rel=preload | Location: /b | Permissions-Policy: camera=() | Refresh: 5
    Referrer-Policy: no-referrer | Retry-After: 1 | Server: a/1 | Server-Timing: db;dur=1 | Set-Cookie: a=1
    Set-Cookie: b=2; Secure | Strict-Transport-Security: max-age=1 | Vary: Accept | Via: 1.1 a
    WWW-Authenticate: Basic realm="a" | X-Content-Type-Options: nosniff | X-Frame-Options: DENY
    X-Powered-By: a | X-Request-Id: a
""")

_METADATA = _parse("""
    Retry-After: 1 | Location: /b | X-Request-Id: a | WWW-Authenticate: Bearer | Warning: 199 - "a" | Age: 1
    Authorization: a | Cache-Control: no-store | Set-Cookie: a=1 | Traceparent: a | Grpc-Status: 0
""")

_HEADERS_IN_BOTH_DIRECTIONS = {
    "an empty value": [(b"X-A", b"")],
    "every visible byte in a value": [(b"X-A", _VISIBLE_BYTES)],
    "a tab in a value": [(b"X-A", b"a\tb")],
    "spaces around a value": [(b"X-A", b" a "), (b"X-B", b"\tb\t")],
    "a control character in a value": [(b"X-A", b"a\x01b")],
    "DEL in a value": [(b"X-A", b"a\x7fb")],
    "NUL in a value": [(b"X-A", b"a\0b")],
    "a repeated header": [(b"X-A", b"1"), (b"X-B", b"2"), (b"X-A", b"3")],
    "an underscore in a name": [(b"api_key", b"1")],
    "every token character in a name": [(b"a!#$%&'*+-.^_`|~9", b"1")],
    "a space in a name": [(b"X A", b"1")],
    "a bracket in a name": [(b"X[a]", b"1")],
    "90 headers": [(b"X-%d" % number, b"1") for number in range(90)],
    "250 headers": [(b"X-%d" % number, b"1") for number in range(250)],
    "a value of 7 kB": [(b"X-A", b"a" * 7000)],
    "a value of 48 kB": [(b"X-A", b"a" * 48_000)],
}


def _list_shared_cases(message: Message) -> dict[str, Message]:
    """Return the variants of a message that exist for both a request and a response."""
    chunked = replace(message, is_chunked=True)
    with_header = replace(message, headers=[(b"X-A", b"a b")])
    length = b"Content-Length: 5\r\n"
    return {
        "nothing unusual": message,
        **{name: replace(message, headers=headers) for name, headers in _HEADERS_IN_BOTH_DIRECTIONS.items()},
        "every byte in the body": replace(message, body=bytes(range(256))),
        "no length": chunked,
        "a trailer": replace(message, hop_by_hop=_ANNOUNCED_SUM, trailers=_SUM),
        "an unannounced trailer": replace(message, trailers=_SUM),
        "trailers with the names of headers": replace(message, trailers=_METADATA),
        "a trailer that ends in a space": replace(message, trailers=[(b"Grpc-Message", b"no such user: ")]),
        "a control character in a trailer": replace(message, trailers=[(b"X-A", b"a\x01b"), *_SUM]),
        "Content-Length as a trailer": replace(chunked, edit=(b"\r\n0\r\n", b"\r\n0\r\n" + length)),
        "Keep-Alive": replace(message, hop_by_hop=[(b"Keep-Alive", b"timeout=5")]),
        "Connection in HTTP/2": replace(message, hop_by_hop=[(b"Connection", b"keep-alive")], version="2"),
        "chunked in HTTP/2": replace(chunked, hop_by_hop=[(b"Transfer-Encoding", b"chunked")], version="2"),
        "a folded header": replace(with_header, edit=(b"a b", b"a\r\n  b")),
        "no space after a colon": replace(with_header, edit=(b"X-A: ", b"X-A:")),
        "a space before a colon": replace(with_header, edit=(b"X-A:", b"X-A :")),
        "a line without a colon": replace(message, edit=(length, length + b"no colon\r\n")),
        "bare line feeds": replace(message, edit=(b"\r\n", b"\n")),
        "bare line feeds only in its chunks": replace(
            chunked, edit=(b"5\r\nhello\r\n0\r\n\r\n", b"5\nhello\n0\n\n")
        ),
        "a chunk extension": replace(chunked, edit=(b"5\r\nhello", b"5;a=b\r\nhello")),
        "a space after a chunk size": replace(chunked, edit=(b"5\r\nhello", b"5 \r\nhello")),
        "two equal lengths": replace(message, hop_by_hop=[(b"Content-Length", b"5")]),
        "two different lengths": replace(message, hop_by_hop=[(b"Content-Length", b"4")]),
        "a length beside chunked": replace(chunked, hop_by_hop=[(b"Content-Length", b"5")], version="1.1"),
        "a length with leading zeros": replace(message, edit=(b"Length: 5", b"Length: 005")),
        "chunked twice": replace(chunked, edit=(b"chunked", b"chunked\r\nTransfer-Encoding: chunked")),
        "the version 1.0": replace(message, edit=(b"HTTP/1.1", b"HTTP/1.0")),
        "the version 1.2": replace(message, edit=(b"HTTP/1.1", b"HTTP/1.2")),
    }


_METHODS = "PUT DELETE PATCH OPTIONS PROPFIND QUERY PURGE LIST BAN VERSION-CONTROL list"

_TARGETS = {
    "raw UTF-8 in its path": "/café".encode(),
    "raw UTF-8 in its query": "/a?q=grüße".encode(),
    "raw Latin-1 in its query": b"/a?q=\xe9\xa0",
    "unescaped punctuation in its query": b'/a?q={"a":[1]}|^`<>\\',
    "a stray percent sign in its query": b"/a?q=100%",
    "encoded slashes and dots": b"/a%2Fb/%2e/c//d;e=f",
    "a fragment": b"/a#b",
    "a space in its target": b"/a b",
    "a target of 7 kB": b"/" + b"a" * 7000,
    "a target of 20 kB": b"/" + b"a" * 20_000,
    "the path /rep": b"/rep",
}

_REQUEST_HEADER_CASES = {
    "common headers": _REQUEST_HEADERS,
    "TE: trailers": [_TE],
    "Forwarded": [(b"Forwarded", b"for=203.0.113.7")],
    "X-Forwarded-User": [(b"X-Forwarded-User", b"ann")],
    "X-Real-IP": [(b"X-Real-IP", b"203.0.113.7")],
    "SCRIPT_NAME": [(b"Script-Name", b"/a")],
    "x_request_id": [(b"x_request_id", b"7")],
    "an invalid traceparent": [(b"Traceparent", b"1")],
    "tracestate alone": [(b"Tracestate", b"a=1")],
    "Proxy-Authorization": [(b"Proxy-Authorization", b"Basic YTpi")],
}

_MANY_COOKIES = [
    *((b"Cookie", b"c%d=1" % number) for number in range(190)),
    *((b"X-%d" % number, b"1") for number in range(20)),
]

_REQUESTS = {
    **_list_shared_cases(POST),
    **{f"the method {method}": replace(POST, start=method.encode() + b" /a") for method in _METHODS.split()},
    **{name: Message(b"GET " + target) for name, target in _TARGETS.items()},
    **{name: replace(POST, headers=headers) for name, headers in _REQUEST_HEADER_CASES.items()},
    "190 cookies and 20 headers": replace(GET, headers=_MANY_COOKIES, version="2"),
    "a body in a GET": replace(POST, start=GET.start),
    "no body in a POST": Message(POST.start),
    "a TE other than trailers": replace(GET, hop_by_hop=[(b"TE", b"gzip")]),
    "an absolute URL": replace(GET, edit=(b"GET /", b"GET http://site.test/")),
    "an empty line before it": replace(GET, edit=(b"GET /", b"\r\nGET /")),
    "two spaces in its first line": replace(GET, edit=(b"GET /", b"GET  /")),
    "no Host": replace(GET, edit=(b"Host: site.test\r\n", b"")),
    "an empty Host": replace(GET, edit=(b"site.test", b"")),
    "UTF-8 in Host": replace(GET, edit=(b"site.test", "sité.test".encode())),
    "an underscore in Host": replace(GET, edit=(b"site.test", b"my_site.test")),
    "a second, different Host": replace(GET, hop_by_hop=[(b"Host", b"other.test")]),
}

_RESPONSES = {
    **_list_shared_cases(OK),
    **{f"the status {status}": replace(OK, start=b"%d" % status) for status in (299, 404, 503, 600, 999)},
    **{f"the status {status}": Message(b"%d" % status) for status in (204, 304)},
    "common headers": replace(OK, headers=_RESPONSE_HEADERS),
    "no reason phrase": replace(OK, edit=(b" Reason", b"")),
    "UTF-8 in its reason phrase": replace(OK, edit=(b"Reason", "Schön".encode())),
    "two spaces in its first line": replace(OK, edit=(b" 200", b"  200")),
    "a body that ends with the connection": replace(OK, edit=(b"Content-Length: 5\r\n", b"")),
}

CASES = {
    **{f"request with {name}": (request, OK) for name, request in _REQUESTS.items()},
    **{
        f"response with {name}": (replace(GET, hop_by_hop=[_TE]), response)
        for name, response in _RESPONSES.items()
    },
}
"""The request and the response of each case."""

EXCEPTIONS = tomllib.loads(Path(__file__).with_name("exceptions.toml").read_text("utf-8"))
