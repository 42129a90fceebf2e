"""Which answers are compressed (`--compress`), and their tags.

A compressed answer is another representation, so it has another strong `ETag`: `"7f"` becomes `"7f-lb-gzip"`.
The replica gets its own tag back. A weak tag would be simpler, but `If-Match` never matches one (RFC 9110,
section 13.1.1), so programs could not change safely what they have read.
"""

import re

from loadbalancer.proxy.answer_head import UNKNOWN, Answered, AnswerHead
from loadbalancer.proxy.front.codings import ENCODERS, coding_for
from loadbalancer.proxy.front.rule import AnswerRule, Names, Passage, RequestRule
from loadbalancer.proxy.head import content_length, lines_named, value, values, words
from loadbalancer.proxy.headers import UPGRADE_REQUIRED
from loadbalancer.proxy.request_head import Request

SHORTEST = 512
"""Bytes from which on a body is compressed."""

NOT_MODIFIED = 304

_AS_THEY_ARE = frozenset({101, 204, 205, 206, UPGRADE_REQUIRED})

_COMPRESSIBLE = re.compile(
    rb"\n(?i:content-type:[ \t]*+(?:text/(?!event-stream)"
    rb"|(?:application/(?:json|x-ndjson|(?:x-)?javascript|xml|yaml|wasm|vnd\.ms-fontobject|x-font-ttf)"
    rb"|font/(?:ttf|otf)|image/(?:bmp|x-icon|vnd\.microsoft\.icon)"
    rb"|(?!application/grpc)[^\r;]+\+(?:json|xml))[ \t;\r]))"
).search

_NO_TRANSFORM = rb"cache-control:[^\r]*no-transform"
_FORBIDDEN_BY_REQUEST = re.compile(rb"\n(?i:%b)" % _NO_TRANSFORM).search
_FORBIDDEN_BY_ANSWER = re.compile(
    rb"\n(?i:content-(?:encoding|range|md5|digest):|(?:repr-)?digest:|%b)" % _NO_TRANSFORM
).search

_OF_THE_PLAIN = Names((b"content-length", b"accept-ranges"))
_STRONG_TAG = re.compile(rb'(\n(?i:etag):[ \t]*+"[^"\r]*+)"')
_ANY_MARK = re.compile(rb'-lb-(?:%b)"' % b"|".join(ENCODERS))


def _coding(request: Request) -> bytes:
    """Return the coding in which a client gets what is compressed; empty: none."""
    coding = coding_for(b",".join(values(request.head, b"accept-encoding")))
    return b"" if coding and _FORBIDDEN_BY_REQUEST(request.head) else coding


def _mark(coding: bytes) -> bytes:
    """Return the end of the tag of an answer in a coding."""
    return b'-lb-%b"' % coding


class RestoreTags(RequestRule):
    """Gives the conditions of a request the tags that the replica knows."""

    name = "compress"

    def admit(self, passage: Passage) -> None:
        """See `RequestRule.admit`. A copy in a coding that the client would not get now is not fresh."""
        request = passage.request
        if b"-lb-" in request.outgoing:
            mark = _mark(_coding(request))
            head = lines_named(b"if-match").sub(lambda line: _ANY_MARK.sub(b'"', line[0]), request.outgoing)
            request.outgoing = lines_named(b"if-none-match").sub(
                lambda line: line[0].replace(mark, b'"'), head
            )


class Compress(AnswerRule):
    """Compresses text of `SHORTEST` bytes and more. Each part is flushed, so nothing is held back."""

    def finish(self, passage: Passage, head: AnswerHead, answered: Answered) -> None:
        """See `AnswerRule.finish`."""
        request = passage.request
        if head.terms.status == NOT_MODIFIED:
            head.outgoing = _varying(_as_the_client_has_it(head.outgoing, request))
            return
        if not _is_worth_it(head, answered):
            return
        head.outgoing, coding = _varying(head.outgoing), _coding(request)
        if not coding:
            return
        told = (
            _marked(_OF_THE_PLAIN.removed_from(head.outgoing), coding) + b"content-encoding: %b\r\n" % coding
        )
        if head.terms.has_body:
            passage.encode = ENCODERS[coding](max(0, head.length))
            answered.body = passage.encode(answered.body, answered.whole)
            if answered.trailers == []:
                told += b"content-length: %d\r\n" % len(answered.body)
        answered.head = AnswerHead(told, to_head=not head.terms.has_body)


def _is_worth_it(head: AnswerHead, answered: Answered) -> bool:
    """Whether an answer is compressed for a client that accepts it."""
    terms, told = head.terms, head.outgoing
    if terms.status in _AS_THEY_ARE or not _COMPRESSIBLE(told) or _FORBIDDEN_BY_ANSWER(told):
        return False
    if terms.has_length:
        return content_length(told) >= SHORTEST
    return not (head.length == UNKNOWN and answered.whole and len(answered.body) < SHORTEST)


def _varying(head: bytes) -> bytes:
    """Return a head that tells caches to keep the codings apart."""
    if {b"accept-encoding", b"*"}.isdisjoint(words(values(head, b"vary"))):
        return head + b"vary: Accept-Encoding\r\n"
    return head


def _marked(head: bytes, coding: bytes) -> bytes:
    return _STRONG_TAG.sub(lambda tag: tag[1] + _mark(coding), head)


def _as_the_client_has_it(head: bytes, request: Request) -> bytes:
    """Return the head of a 304 with the tag of the client's copy."""
    marked = _marked(head, _coding(request))
    return marked if value(marked, b"etag") in b",".join(values(request.head, b"if-none-match")) else head
