"""HTTP responses that the load balancer generates itself, such as errors."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from email.utils import formatdate
from typing import Self

from loadbalancer.api.error_codes import ERROR_CODE_HEADER, ERROR_PREFIX, ErrorCode
from loadbalancer.errors import LoadBalancerError


@dataclass(frozen=True)
class LocalResponse:
    """A response that the load balancer generates itself instead of a replica. It can be sent over any HTTP
    version.
    """

    status: int
    body: bytes
    headers: tuple[tuple[str, str], ...] = field(default=())
    message: str = ""
    """The plain error message, from which the body is rebuilt for clients that prefer a format other than
    JSON.
    """

    @classmethod
    def from_parts(cls, status: int, headers: Iterable[tuple[bytes, bytes]], body: bytes) -> Self:
        """Build a response from raw headers and a body. Content-Length and Date are dropped, because
        `encode_response_headers` adds them again.
        """
        retained = [header for header in headers if header[0].lower() not in (b"content-length", b"date")]
        return cls(
            status, body, tuple((name.decode(), value.decode(errors="replace")) for name, value in retained)
        )


def response_for_error(error: BaseException) -> LocalResponse:
    """Build the JSON error response for an exception. Any exception other than a `LoadBalancerError` gives a
    generic 500 that hides the exception's message.
    """
    if not isinstance(error, LoadBalancerError):
        return failure_response(
            500,
            "the load balancer failed unexpectedly; see its log for details",
            code=ErrorCode.INTERNAL_ERROR,
        )
    return failure_response(error.status, str(error), error.headers, code=error.code)


def failure_response(
    status: int, message: str, headers: tuple[tuple[str, str], ...] = (), *, code: ErrorCode
) -> LocalResponse:
    """Build an error response: `{"message": "<Error> …", "status": "failure"}`.

    Args:
        status: The HTTP status code.
        message: The reason, including the offending value.
        headers: Additional headers, such as `Retry-After`.
        code: The stable error code. It is sent in a header, because the body has a fixed format.
    """
    text = json.dumps({"message": f"{ERROR_PREFIX}{message}", "status": "failure"}, ensure_ascii=False)
    # The message may quote a lone surrogate, which UTF-8 cannot encode but JSON can escape.
    body = text.encode(errors="backslashreplace")
    return LocalResponse(
        status,
        body,
        (("Content-Type", "application/json"), (ERROR_CODE_HEADER, code.value), *headers),
        message,
    )


def encode_response_headers(response: LocalResponse) -> list[tuple[bytes, bytes]]:
    """Encode a response's headers with lowercase names, and add Content-Length and Date.

    `Cache-Control` defaults to `no-store`, because the response describes state that can change at any time.
    """
    headers = [
        *response.headers,
        ("Content-Length", str(len(response.body))),
        ("Date", formatdate(usegmt=True)),
    ]
    if not any(name.lower() == "cache-control" for name, _ in headers):
        headers.append(("Cache-Control", "no-store"))
    return [(name.lower().encode(), value.encode()) for name, value in headers]
