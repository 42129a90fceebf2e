"""The middleware of a service's `[route."PATH"]` tables.

A control applies if any server could take the request's path for the route's, so that no spelling avoids it.
A header or a redirect applies only if every server does, so that `/static/../account` is not cached.
A Content-Security-Policy protects visitors, so it is also added wherever only some servers would.
"""

from collections.abc import Mapping, Sequence
from string import punctuation
from urllib.parse import quote

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.options.middleware import parse_header
from loadbalancer.config.stored_routes import format_route_key
from loadbalancer.config.values.route_paths import (
    find_redirect,
    is_below,
    is_redirect_loop,
    list_guarded_entries,
    list_page_aliases,
)
from loadbalancer.local_response import LocalResponse, failure_response
from loadbalancer.proxy.message.path_matcher import PathMatcher
from loadbalancer.proxy.message.path_normalization import normalize_path, split_path
from loadbalancer.proxy.message.raw_head import format_headers
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.response import ResponseChunk, ResponseHead
from loadbalancer.proxy.message.strip_prefix import StripPrefix
from loadbalancer.proxy.middleware.base import (
    REMOTE_USER_HEADER,
    AsyncCheck,
    HeaderNameSet,
    MiddlewareContext,
    RequestMiddleware,
    ResponseMiddleware,
)
from loadbalancer.proxy.middleware.headers import ResponseHeaderEditor
from loadbalancer.proxy.middleware.private_cache import mark_private

_REMOTE_USER = HeaderNameSet((REMOTE_USER_HEADER,))


class RouteScope:
    """The requests that some server could take for those of a route. They must pass its controls.

    Args:
        path: The route's path.
        stripped: The service's path prefixes, if it has `strip-path`.
        covers_extensions: Whether `/admin.json` counts as a name of `/admin`.
    """

    def __init__(self, path: str, stripped: Sequence[str], *, covers_extensions: bool = True) -> None:
        self.path = path

        # The replicas' name for the path counts too. A rollback may keep a route for a version with several
        # prefixes, which all lead to that name.
        below = [prefix for prefix in stripped if is_below(path, prefix) and path != prefix]
        names = [path, *(path.removeprefix(prefix.rstrip("/")) for prefix in below)]

        entries = (
            [entry for name in names for entry in list_guarded_entries(name)] if covers_extensions else names
        )
        pages = [alias for name in names for alias in list_page_aliases(name)]
        strip_prefixes = [StripPrefix(prefix) for prefix in stripped]
        self._matchers = [
            PathMatcher(entries, strip_prefix, pages) for strip_prefix in strip_prefixes or (None,)
        ]

    def covers(self, target: bytes) -> bool:
        """Return whether the controls apply to a request target."""
        return any(matcher.covers(target) for matcher in self._matchers)

    def covers_request(self, request: ProxyRequest) -> bool:
        """Like `covers`, but also allow for the request's `SCRIPT_NAME` header."""
        if self.covers(request.target):
            return True
        return bool(request.identity.via) and any(
            matcher.covers_without_script_name(request.target, request.outgoing) for matcher in self._matchers
        )


class _PrivateResponse(ResponseMiddleware):
    """Keeps a response out of shared caches, which would serve it without the route's controls."""

    def on_response(self, context: MiddlewareContext, head: ResponseHead, chunk: ResponseChunk) -> None:
        if not context.is_generated:
            mark_private(head)


_PRIVATE_RESPONSE = _PrivateResponse()


class RouteControl(RequestMiddleware):
    """Applies a control, such as a password, to the requests of one route.

    Args:
        protects_content: Whether the control keeps the responses from some clients.
    """

    def __init__(self, scope: RouteScope, control: RequestMiddleware, *, protects_content: bool) -> None:
        self.name = format_route_key(scope.path, control.name)  # type: ignore[misc]
        self._scope = scope
        self._control = control
        self._protects_content = protects_content

    def on_request(self, context: MiddlewareContext) -> LocalResponse | AsyncCheck | None:
        if not self._scope.covers_request(context.request):
            return None
        if self._protects_content:
            context.add_response_middleware(_PRIVATE_RESPONSE)
        return self._control.on_request(context)

    def record_abandoned(self, context: MiddlewareContext) -> bool:
        return self._control.record_abandoned(context)


class RemoteUserRemover(RequestMiddleware):
    """Removes the client's `Remote-User`. An application that trusts it on one path may do so on all."""

    name = "route"

    def on_request(self, context: MiddlewareContext) -> None:
        context.strip_headers(_REMOTE_USER)


class RouteRedirect(RequestMiddleware):
    """Redirects the requests of routes with 308, which preserves the method. The query is kept.

    Args:
        redirects: The target of each route that has one.
    """

    name = "redirect"

    def __init__(self, redirects: Mapping[str, str]) -> None:
        self._redirects = redirects

        # Clients spell an escape in several ways, so the quick test ends before the first one.
        self._prefixes = tuple(path.partition("%")[0].rstrip("/").encode() for path in redirects)

    def on_request(self, context: MiddlewareContext) -> LocalResponse | None:
        request = context.request
        if not request.target.startswith(self._prefixes):
            return None

        # From `/en` to `/`, the path `/en//host` would become `//host`, which a browser takes for a site.
        if normalize_path(request.target.partition(b"?")[0]).is_ambiguous:
            return None

        path, mark, query = quote(request.target, safe=punctuation).partition("?")
        authorities = (request.info.host.decode("latin-1").lower(),)
        location = find_redirect(self._redirects, path, authorities)
        if not location:
            return None

        # The loader refuses the loops that it can see, but a service may have hosts that it does not name.
        if is_redirect_loop(self._redirects, path, authorities):
            return failure_response(
                508,
                f"the service's routes redirect '{path[:200]}' in a loop; change the target of a redirect",
                code=ErrorCode.REDIRECT_LOOP,
            )

        location, hash_mark, fragment = location.partition("#")
        return LocalResponse(308, b"", (("Location", location + mark + query + hash_mark + fragment),))


class _UnambiguousScope:
    """The requests that every server takes for those of a route."""

    def __init__(self, path: str) -> None:
        self._prefix = path.encode()
        self._segments = split_path(self._prefix)

    def covers(self, target: bytes) -> bool:
        path = target.partition(b"?")[0]
        return path.startswith(self._prefix) and normalize_path(path).must_be_under(self._segments)


class RouteHeaderEditor(ResponseHeaderEditor):
    """Sets or removes the headers in a route's `response-header`.

    An error gets no caching headers, even if it comes from the application. A file that is missing for a
    moment would otherwise stay missing for as long as the others are cached.

    Args:
        is_restricted: Whether the whole service has an access control, which a shared cache would bypass.
    """

    def __init__(self, path: str, options: Sequence[str], *, is_restricted: bool) -> None:
        super().__init__(options)
        self._unambiguous = _UnambiguousScope(path)
        self._must_be_private = is_restricted and self._lines != self._generated_lines

    def on_response(self, context: MiddlewareContext, head: ResponseHead, chunk: ResponseChunk) -> None:
        if not self._unambiguous.covers(context.request.target):
            return

        if context.is_generated or head.info.status >= 400:
            head.outgoing = self._edit_generated_head(head.outgoing)
            context.strip_response_trailers(self._generated_names)
        else:
            super().on_response(context, head, chunk)
            if self._must_be_private:
                mark_private(head)

    def edit_generated(self, response: LocalResponse) -> LocalResponse:
        """Leave the response as it is, because a request that could not be parsed has no route."""
        return response


class RouteSecurityPolicy(ResponseMiddleware):
    """Adds a route's Content-Security-Policy where only some servers would take the path for the route's.

    Django serves `/%6dedia/note.html` from `/media`, and a script in that page must not run. But the response
    may as well be another page, with a stricter policy of its own. A browser enforces every policy that it
    gets (Content Security Policy Level 3, section 8.1), so a further header can only restrict the page.

    Args:
        stripped: As in `RouteScope`.
        policies: The result of `list_security_policies`.
    """

    def __init__(self, path: str, stripped: Sequence[str], policies: Sequence[str]) -> None:
        # The page `/media.html` is no part of `/media`, and a sandbox would break it.
        self._scope = RouteScope(path, stripped, covers_extensions=False)
        self._unambiguous = _UnambiguousScope(path)
        self._lines = format_headers([(b"Content-Security-Policy", policy.encode()) for policy in policies])

    def on_response(self, context: MiddlewareContext, head: ResponseHead, chunk: ResponseChunk) -> None:
        request = context.request

        # If all servers agree, `RouteHeaderEditor` has set the policy, which a route below may replace.
        if not self._unambiguous.covers(request.target) and self._scope.covers_request(request):
            head.outgoing += self._lines


def list_security_policies(options: Sequence[str]) -> list[str]:
    """Return each Content-Security-Policy that the values of `response-header` set."""
    headers = map(parse_header, options)
    return [value for name, value in headers if value and name.lower() == "content-security-policy"]
