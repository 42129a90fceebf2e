"""Forward authentication (`--forward-auth`), compatible with Traefik and Caddy.

The authentication service receives a GET subrequest with the client's headers, plus `X-Forwarded-Method`,
`-Proto`, `-Host`, `-Uri`, `-For` and `X-Real-IP`. A 2xx response admits the request, and any other response
is returned to the client. If the service does not respond, access is denied.
"""

import re
from collections.abc import Sequence
from functools import partial

import structlog
from yarl import URL

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.local_response import LocalResponse, failure_response, response_for_error
from loadbalancer.proxy.message.header_forwarding import HOP_BY_HOP, TRAILER, get_connection_headers
from loadbalancer.proxy.message.path_normalization import (
    AmbiguousPathError,
    ScriptNameError,
    get_script_names,
    is_plain_path,
    normalize_path,
)
from loadbalancer.proxy.message.raw_head import (
    Header,
    HeaderFilter,
    format_headers,
    get_header,
    parse_headers,
    split_tokens,
)
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.trusted_proxies import canonicalize_name
from loadbalancer.proxy.middleware.auth_connections import AuthServiceError
from loadbalancer.proxy.middleware.base import (
    REMOTE_USER_HEADER,
    AsyncCheck,
    HeaderNameSet,
    MiddlewareContext,
    RequestMiddleware,
)
from loadbalancer.proxy.middleware.header_patterns import HeaderPatterns
from loadbalancer.telemetry.throttled_log import ThrottledLog

SUBREQUEST_HEADER = b"x-loadbalancer-question"
"""The header that marks a subrequest to the authentication service. If such a subrequest is routed back to
this middleware, the header stops an endless loop.
"""

_EXCLUDED_HEADERS = HOP_BY_HOP | {
    *(b"host", b"content-length", b"expect", b"trailer"),
    # The service would apply these to its own response, and send 206, 304 or 412 instead of a decision.
    *(b"range", b"if-range", b"if-match", b"if-none-match", b"if-modified-since", b"if-unmodified-since"),
}
"""The request headers that are left out of the subrequest to the authentication service, although the
application receives them.
"""

_ADDED_HEADERS = (
    *(b"X-Forwarded-Method", b"X-Forwarded-Proto", b"X-Forwarded-Host", b"X-Forwarded-Uri"),
    *(b"X-Forwarded-For", b"X-Real-IP", SUBREQUEST_HEADER),
)
_ADDED_TEMPLATE = format_headers((name, b"%b") for name in _ADDED_HEADERS)
_DROPPED_HEADERS = HeaderNameSet((*_EXCLUDED_HEADERS, *_ADDED_HEADERS))
_is_header_value = re.compile(rb"[^\0\n-\r]*+").fullmatch

_URL_OVERRIDES = (b"x-original-*", b"x-rewrite-*")
"""Patterns for headers, such as `X-Original-URL`, that some software uses in place of the request URL. They
are removed so that the authentication service and the application see the same URL.
"""

_CREDENTIALS = (b"authorization", b"cookie")
"""The credential headers. The authentication service always receives the client's values, even if its
response replaces them in the request to the application.
"""

log = structlog.get_logger(__name__)


class ForwardAuth(RequestMiddleware):
    """Middleware that authorizes each request with a subrequest to an authentication service.

    Args:
        url: The URL of the authentication service.
        headers: The headers to copy from the authentication service's response to the forwarded request, with
            `*` as a wildcard. If the client sent any of these headers or `Remote-User`, they are removed.
        after_basic_auth: Whether `BasicAuth` has already set `Remote-User`.
        ignores_path: Whether the authentication service decides without looking at the path, so that
            ambiguous paths need not be rejected.
    """

    name = "forward-auth"

    def __init__(
        self, url: str, headers: Sequence[str], after_basic_auth: bool, ignores_path: bool = False
    ) -> None:
        self._url = URL(url)
        self._ignores_path = ignores_path
        exact_names = [name.encode() for name in headers if "*" not in name]
        patterns = [name.encode() for name in headers if "*" in name]
        self._copied_names = {name.lower() for name in exact_names}
        self._copied_patterns = HeaderPatterns(patterns)
        self._response_filter = None if patterns else HeaderFilter({*self._copied_names, b"set-cookie"})
        """Selects the headers of an approval that are used, unless their names are not known in advance."""
        replaced = [name for name in _CREDENTIALS if self._should_copy(name)]
        self._replaced_credentials = HeaderNameSet(replaced) if replaced else None
        self._stripped = (
            HeaderNameSet(exact_names if after_basic_auth else (*exact_names, REMOTE_USER_HEADER)),
            HeaderPatterns((*patterns, *_URL_OVERRIDES)),
        )
        self._error_log = ThrottledLog(
            log.error, "authentication service failed", code=LogCode.FORWARD_AUTH_FAILED, limit=1
        )

    def on_request(self, context: MiddlewareContext) -> LocalResponse | AsyncCheck | None:
        if get_header(context.request.head, SUBREQUEST_HEADER):
            return failure_response(
                508,
                "authentication loop: the authentication service is itself behind --forward-auth",
                code=ErrorCode.FORWARD_AUTH_LOOP,
            )

        # The authentication service decides by the path. A request is refused if the replica might take it
        # for another path than that service does.
        path = context.request.target.partition(b"?")[0]
        if not (self._ignores_path or is_plain_path(path)) and normalize_path(path).is_ambiguous:
            return response_for_error(
                AmbiguousPathError(path, "the authentication service could misinterpret it")
            )
        if (
            not self._ignores_path
            and context.request.identity.via
            and get_script_names(context.request.outgoing)
        ):
            return response_for_error(ScriptNameError(path))

        if context.skips_auth:
            self._strip_identity_headers(context)
            return None
        return partial(self._authorize, context)

    def _strip_identity_headers(self, context: MiddlewareContext) -> None:
        for names in self._stripped:
            context.strip_headers(names)

    async def _authorize(self, context: MiddlewareContext) -> LocalResponse | None:
        request = context.request
        replaced = self._replaced_credentials
        credentials = b"" if replaced is None else replaced.extract_lines(request.outgoing)
        self._strip_identity_headers(context)

        try:
            status, head, body = await context.auth_client.get(
                self._url, _build_subrequest_headers(request) + credentials, request.info.host
            )
        except AuthServiceError as error:
            self._error_log.log(url=str(self._url.with_query(None)), reason=str(error))
            return failure_response(
                502,
                "the authentication service returned no valid response; see the log for details",
                code=ErrorCode.FORWARD_AUTH_FAILED,
            )

        # An approval need not be parsed if it has none of the headers that the proxy uses.
        is_approved = 200 <= status < 300
        if is_approved and self._response_filter is not None:
            lines = self._response_filter.select(head)
            if not lines:
                context.cookies = ()
                return None
            head = b"\r%b\n" % lines

        headers = parse_headers(head)
        context.cookies = [header for header in headers if header[0].lower() == b"set-cookie"]
        if not is_approved:
            return _build_rejection(status, headers, body)
        context.add_headers([header for header in headers if self._should_copy(header[0])])
        return None

    def _should_copy(self, name: bytes) -> bool:
        return name.lower() in self._copied_names or canonicalize_name(name) in self._copied_patterns


def _build_subrequest_headers(request: ProxyRequest) -> bytes:
    """Return the header lines to send to the authentication service: most headers of the forwarded request,
    plus `X-Forwarded-*` headers that describe the original request.

    Raises:
        AuthServiceError: A value would break out of its header line.
    """
    client = request.identity.client.encode()
    scheme = request.identity.scheme.encode()
    values = (request.method, scheme, request.info.host, request.target, client, client, b"1")
    if not _is_header_value(b"".join(values)):
        raise AuthServiceError("a request header cannot be sent with HTTP/1.1")
    head = _DROPPED_HEADERS.remove_from(request.outgoing)
    return head[head.index(b"\n") + 1 : -2] + _ADDED_TEMPLATE % values


def _build_rejection(status: int, headers: Sequence[Header], body: bytes) -> LocalResponse:
    options = split_tokens(content for name, content in headers if name.lower() == b"connection")
    # `MiddlewareContext` adds the cookies.
    dropped = HOP_BY_HOP | {
        TRAILER,
        b"set-cookie",
        *get_connection_headers(options),
    }
    return LocalResponse.from_parts(
        status, [header for header in headers if header[0].lower() not in dropped], body
    )
