"""The HTTP client that the operator commands use to call the admin API.

Functions import aiohttp and yarl when they need them. `--help` imports this module, and aiohttp alone would
take longer than everything else that it does.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import quote, unquote

import click

from loadbalancer.config.defaults import get_state_folder
from loadbalancer.error_codes import ERROR_CODE_HEADER, ErrorCode, parse_error_code
from loadbalancer.net.hostnames import is_loopback
from loadbalancer.util.clock_and_random import new_token, precise_time
from loadbalancer.util.printable import make_printable

if TYPE_CHECKING:
    import aiohttp

CONNECT_TIMEOUT_SECONDS = 5.0
"""Timeout for connecting to the admin API. There is no response timeout, because a request may wait for
containers to start.
"""

RECONNECT_TIMEOUT_SECONDS, RECONNECT_INTERVAL_SECONDS = 60.0, 0.25
"""How long, and at what interval, a request is retried while the load balancer may be restarting."""

INSECURE_KEY = "loadbalancer.insecure"
"""Key in Click's `Context.meta` whose value is true if `--insecure` disabled certificate verification."""

WARNINGS_KEY = "loadbalancer.warned"
"""Key in Click's `Context.meta` for the warnings that were already shown."""

LOOKUP_FAILURE_KEY = "loadbalancer.lookup_failure"
"""Key in Click's `Context.meta` for the reason why Docker could not tell if this is a Compose project."""

SERVICES_PREFIX = "/lb/services/"

CONTAINER_SCHEME = "docker://"
"""`docker://CONTAINER` is the URL of an admin API that listens on `CONTAINER_SOCKET` in that container."""

CONTAINER_SOCKET = "/tmp/admin.sock"  # noqa: S108 (the container has its own /tmp)

_LEGACY_HTTPS_REQUIRED = "this port speaks HTTPS"
"""The error text by which older load balancers, which send no error codes, report `ErrorCode.HTTPS_REQUIRED`.
It must match their text exactly.
"""


class CommandError(click.ClickException):
    """A CLI command failed. The message is printed to standard error, and the exit status is 1.

    Args:
        message: The human-readable reason.
        code: The specific cause, or None for the default code of the class.
    """

    code = ErrorCode.COMMAND_FAILED

    def __init__(self, message: str, *, code: ErrorCode | None = None) -> None:
        super().__init__(message)
        if code is not None:
            self.code = code


class AdminUnavailableError(CommandError):
    """The load balancer did not respond. A retry may succeed."""

    code = ErrorCode.ADMIN_API_UNAVAILABLE


class PayloadTooLargeError(CommandError):
    """The load balancer, or a proxy in front of it, rejected the request body as too large."""


class UploadRejectedError(CommandError):
    """An upload was corrupted or incomplete on arrival."""

    code = ErrorCode.UPLOAD_CORRUPTED


class NotRunningError(AdminUnavailableError):
    """No process is listening at the address of the admin API."""

    code = ErrorCode.NOT_RUNNING


_NOT_LISTENING_ERRORS = (ConnectionRefusedError, FileNotFoundError)


class EndpointNotFoundError(CommandError):
    """The load balancer responded with 404."""


class OperationInProgressError(CommandError):
    """The load balancer responded with 409, because a conflicting operation such as a deployment has to
    finish first.
    """


_ERRORS_BY_STATUS: dict[int, type[CommandError]] = {
    HTTPStatus.REQUEST_TIMEOUT: AdminUnavailableError,
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: PayloadTooLargeError,
    HTTPStatus.UNPROCESSABLE_ENTITY: UploadRejectedError,
    HTTPStatus.BAD_GATEWAY: AdminUnavailableError,
    HTTPStatus.SERVICE_UNAVAILABLE: AdminUnavailableError,
    HTTPStatus.GATEWAY_TIMEOUT: AdminUnavailableError,
}
"""Maps the HTTP statuses after which an upload can be retried to their exception classes. The load balancer
or a proxy in front of it may send them.
"""


@dataclass(frozen=True, slots=True)
class AdminResponse:
    """The status, body and redirect location of a response."""

    status: int
    body: bytes
    location: str | None = None
    code: ErrorCode | None = None
    """The error code from the response header, or None if the header is missing or holds a code that this
    release does not know.
    """


async def _read_response(response: aiohttp.ClientResponse) -> AdminResponse:
    code = parse_error_code(response.headers.get(ERROR_CODE_HEADER))
    return AdminResponse(response.status, await response.read(), response.headers.get("Location"), code)


def build_service_url(url: str, name: str) -> str:
    """Return `URL/lb/services/NAME`, the base URL that directs admin requests to the service `name`."""
    return f"{url.rstrip('/')}{SERVICES_PREFIX}{quote(name, safe='')}"


def parse_service_name(url: str) -> str:
    """Return the service name in a URL from `build_service_url`, or an empty string for other URLs."""
    return unquote(url.partition(SERVICES_PREFIX)[2])


def call(url: str, method: str, path: str, token: str | None, payload: Any = None, key: str = "") -> Any:
    """Send a request to the admin API, and return the `message` field of the JSON response.

    `payload` is sent as the JSON body, and `key` as the `Idempotency-Key` header.

    Raises:
        CommandError: The load balancer is unreachable or rejected the request.
    """
    return _extract_message(asyncio.run(_fetch(url, method, path, token, payload, key)), url)


def call_across_restart(url: str, method: str, path: str, token: str | None, payload: Any = None) -> Any:
    """Like `call`, but retry if the connection is lost or the load balancer is not the active one, as during
    a restart or failover.

    Retries end after `RECONNECT_TIMEOUT_SECONDS`. All attempts share one idempotency key, so the request
    takes effect only once.
    """
    key, deadline = new_token(16), None
    while True:
        try:
            return call(url, method, path, token, payload, key)
        except (AdminUnavailableError, OperationInProgressError) as error:
            if (
                isinstance(error, OperationInProgressError)
                and error.code is not ErrorCode.SERVICE_NOT_STARTED
            ):
                raise
            is_lost = error.code is ErrorCode.ADMIN_API_UNAVAILABLE and _is_connection_lost(error.__context__)
            if deadline is None and (is_lost or error.code is ErrorCode.NOT_ACTIVE):
                deadline = precise_time() + RECONNECT_TIMEOUT_SECONDS
            if deadline is None or precise_time() > deadline:
                raise
            time.sleep(RECONNECT_INTERVAL_SECONDS)


def _is_connection_lost(error: BaseException | None) -> bool:
    """Return whether a connection was established and then broke."""
    import aiohttp

    return isinstance(
        error, aiohttp.ServerDisconnectedError | aiohttp.ClientPayloadError | aiohttp.ClientOSError
    ) and not isinstance(error, aiohttp.ClientConnectorError)


def fetch(url: str, path: str, token: str | None) -> AdminResponse:
    """Send a GET request, and return the unparsed response, whatever its status. `path` may include a query
    string.

    Raises:
        CommandError: The load balancer is unreachable.
    """
    return asyncio.run(_fetch(url, "GET", path if path.startswith("/") else f"/{path}", token, None))


def stream(url: str, path: str, token: str | None, write: Callable[[bytes], object]) -> None:
    """Send a GET request, and pass each chunk of the response body to `write` as it arrives.

    Raises:
        CommandError: The load balancer is unreachable or rejected the request.
    """
    asyncio.run(_stream(url, path, token, write))


async def _stream(url: str, path: str, token: str | None, write: Callable[[bytes], object]) -> None:
    async with AdminConnection(url, token) as connection, connection.request("GET", path) as response:
        if response.status != HTTPStatus.OK:
            _extract_message(await _read_response(response), url)
        async for chunk in response.content.iter_any():
            write(chunk)


async def check_stream(response: aiohttp.ClientResponse, url: str, content_type: str) -> None:
    """Raise `CommandError` unless `response` is a successful one with a body of the given type."""
    if (response.status, response.content_type) != (HTTPStatus.OK, content_type):
        _extract_message(await _read_response(response), url)


async def _fetch(
    url: str, method: str, path: str, token: str | None, payload: Any, key: str = ""
) -> AdminResponse:
    headers = {"Idempotency-Key": key} if key else None
    async with (
        AdminConnection(url, token) as connection,
        connection.request(method, path, json=payload, headers=headers) as response,
    ):
        return await _read_response(response)


class AdminConnection:
    """A keep-alive connection to the admin API. Use it as an async context manager."""

    def __init__(self, url: str, token: str | None) -> None:
        import aiohttp

        if token:
            _warn_about_plain_http(url)
        self._url, self._ssl = url, _create_ssl_context(url)
        connector, self._base_url = _create_connector(url)
        self._session = aiohttp.ClientSession(
            connector=connector,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_SECONDS),
            headers={"Authorization": f"Bearer {token}"} if token else {},
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *args: object) -> None:
        await self._session.close()

    async def call(self, method: str, path: str, **options: Any) -> Any:
        """Send a request, and return the `message` field of the JSON response, or raise `CommandError`.
        `options` are passed to aiohttp.
        """
        async with self.request(method, path, **options) as response:
            return _extract_message(await _read_response(response), self._url)

    @asynccontextmanager
    async def request(self, method: str, path: str, **options: Any) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request, and yield the aiohttp response. Connection errors are raised as `CommandError`,
        even while the caller reads the body.
        """
        import aiohttp

        from loadbalancer.cli.client.docker_exec import ExecError, NotListeningError

        url = self._url
        if SERVICES_PREFIX in url:
            path = path.removeprefix("/lb")
        try:
            async with self._session.request(
                method, self._base_url + path, allow_redirects=False, ssl=self._ssl, **options
            ) as response:
                _warn_about_implicit_service(response.headers.get("X-Service"))
                yield response
        # UnicodeError: invalid host
        except (aiohttp.InvalidURL, aiohttp.NonHttpUrlClientError, UnicodeError):
            raise CommandError(
                f"{_redact_url(url)} is not an HTTP URL such as http://127.0.0.1:5000",
                code=ErrorCode.INVALID_URL,
            ) from None
        except ExecError as error:
            container = url.removeprefix(CONTAINER_SCHEME).partition(SERVICES_PREFIX)[0]
            raise (NotRunningError if isinstance(error, NotListeningError) else AdminUnavailableError)(
                f"cannot connect to the container {container} ({make_printable(str(error))}); see `docker "
                f"logs {container}`, or start it with `loadbalancer up`"
            ) from None
        except BrokenPipeError:
            raise  # This comes from writing to stdout, not from the connection.
        except (aiohttp.ClientError, OSError) as error:
            error_class = (
                NotRunningError
                if isinstance(getattr(error, "os_error", None), _NOT_LISTENING_ERRORS)
                else AdminUnavailableError
            )
            raise error_class(_describe_connection_error(error, _redact_url(url))) from None
        except ValueError:  # An invalid header value.
            raise CommandError(
                "the admin token contains characters that are not allowed in an HTTP header",
                code=ErrorCode.INVALID_TOKEN,
            ) from None


def _warn_about_plain_http(url: str) -> None:
    """Warn if the admin token is about to leave this machine unencrypted."""
    from yarl import URL

    try:
        scheme, host = URL(url).scheme, URL(url).host
    except ValueError:
        return  # Sending the request will report the invalid URL.
    if scheme == "http" and host and not is_loopback(host):
        _warn_once(
            f"the admin token is sent to {host} without HTTPS, and anyone who intercepts it can run "
            "programs there; see `loadbalancer help https`, or use a tunnel (ssh -L)"
        )


def _warn_about_implicit_service(name: str | None) -> None:
    """Warn that the load balancer applied a request to its first service, `name`, because the command
    selected none. Do nothing if `name` is empty or None.
    """
    if name:
        name = make_printable(name)
        _warn_once(
            f"no service was specified, so the first one, {name}, is used; pass --service {name} to be "
            "explicit"
        )


def _warn_once(warning: str) -> None:
    context = click.get_current_context(silent=True)
    if context is not None and warning not in (shown := context.meta.setdefault(WARNINGS_KEY, set())):
        shown.add(warning)
        click.echo(f"warning: {warning}", err=True)


def _create_ssl_context(url: str) -> ssl.SSLContext | bool:
    """Return the value for aiohttp's `ssl` argument: False with `--insecure`, and normally True.

    For a localhost URL, return an SSL context that also trusts the CA certificate of `--tls-local`, if that
    file is readable.
    """
    context = click.get_current_context(silent=True)
    if context is not None and context.meta.get(INSECURE_KEY):
        return False
    root = get_state_folder() / "certificates" / "local" / "root.crt"
    if not re.match(r"https://(localhost|127\.0\.0\.1|\[::1\])(:\d+)?(/|$)", url) or not os.access(
        root, os.R_OK
    ):
        return True
    ssl_context = ssl.create_default_context()
    ssl_context.load_verify_locations(root)
    return ssl_context


def _create_connector(url: str) -> tuple[aiohttp.BaseConnector | None, str]:
    """Return the aiohttp connector and the base URL for requests. The connector is None, which selects TCP,
    unless `url` has the form `unix:PATH` or `docker://CONTAINER`.
    """
    import aiohttp

    if url.startswith(CONTAINER_SCHEME):
        from loadbalancer.cli.client.docker_exec import DockerExecConnector

        container, services, name = url.removeprefix(CONTAINER_SCHEME).partition(SERVICES_PREFIX)
        connector = DockerExecConnector(container.rstrip("/"), CONTAINER_SOCKET)
        return connector, f"http://localhost{services}{name}"
    if not url.startswith("unix:"):
        return None, url.rstrip("/")
    file, services, name = url.removeprefix("unix:").partition(SERVICES_PREFIX)
    return aiohttp.UnixConnector(file), f"http://localhost{services}{name}"


def _describe_connection_error(error: Exception, url: str) -> str:
    """Explain why a request received no response, and suggest a fix."""
    import aiohttp

    match error:
        case aiohttp.ClientConnectorCertificateError():
            reason = str(getattr(error.certificate_error, "verify_message", error.certificate_error)).rstrip(
                "."
            )
            hint = (
                "set SSL_CERT_FILE to its CA certificate, or "
                if "issuer" in reason or "signed" in reason
                else ""
            )
            return (
                f"the certificate of {url} is not trusted: {reason}; {hint}pass --insecure to skip "
                "verification"
            )
        case aiohttp.ClientSSLError():
            return f"{url} does not serve HTTPS, or has no certificate for that host; check --url or LB_URL"
        case aiohttp.ClientConnectorDNSError():
            reason = "host not found"
        case TimeoutError():
            reason = f"no connection within {CONNECT_TIMEOUT_SECONDS:g} s"
        case aiohttp.ClientConnectorError():
            reason = os.strerror(error.errno).lower() if error.errno else "no connection"
        case aiohttp.ClientResponseError():
            return f"{url} is not an HTTP server; check --url or LB_URL"
        case _:
            return f"{url} closed the connection before the response was complete"
    hint = "start `loadbalancer serve`, or set its address with --url or LB_URL"
    context = click.get_current_context(silent=True)
    if context is not None and (failure := context.meta.get(LOOKUP_FAILURE_KEY)):
        hint += f"\nthe load balancer of a Compose project could not be looked up either: {failure}"
    return f"cannot connect to {url} ({reason}); {hint}"


def _redact_url(url: str) -> str:
    """Return a URL without credentials or service path, for use in messages."""
    from yarl import URL

    url = url.partition(SERVICES_PREFIX)[0]
    try:
        return str(URL(url).with_user(None)) if "@" in url else url
    except ValueError:
        return "the given URL"


def _extract_message(response: AdminResponse, url: str) -> Any:
    """Return the `message` field of an admin API response.

    Raises:
        CommandError: The response is an error, or comes from another program.
    """
    error_class = _ERRORS_BY_STATUS.get(response.status, CommandError)
    try:
        body = json.loads(response.body)
        message, status = body["message"], body["status"]
    except (ValueError, TypeError, KeyError):
        if response.location:  # The plain HTTP port redirects to HTTPS.
            raise CommandError(
                f"{_redact_url(url)} redirects to {_redact_url(response.location)}; pass that address with "
                "--url or LB_URL",
                code=ErrorCode.UNEXPECTED_REDIRECT,
            ) from None
        raise error_class(
            f"{_redact_url(url)} is not a loadbalancer admin API (status {response.status}); check --url or "
            "LB_URL",
            code=ErrorCode.UNEXPECTED_RESPONSE,
        ) from None
    code = response.code
    if code is None and status != "successful" and _LEGACY_HTTPS_REQUIRED in str(message):
        code = ErrorCode.HTTPS_REQUIRED
    if code is ErrorCode.HTTPS_REQUIRED:
        raise CommandError(
            f"{_redact_url(url)} requires HTTPS; pass https://HOST:PORT with --url or LB_URL", code=code
        )
    if response.status == HTTPStatus.UNAUTHORIZED:
        raise CommandError(
            "the admin token is missing or wrong; pass it with --token or LB_ADMIN_TOKEN", code=code
        )
    if response.status == HTTPStatus.NOT_FOUND:
        raise EndpointNotFoundError(str(message), code=code)
    if response.status == HTTPStatus.CONFLICT:
        raise OperationInProgressError(str(message), code=code)
    if status != "successful":
        raise error_class(str(message), code=code)
    return message
