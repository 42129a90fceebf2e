"""The HTTP session and the command loop that the interactive clients share."""

import json
import re
import uuid
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote, urlsplit
from urllib.request import ProxyHandler, Request, build_opener

import click

from analysis.clients.arguments import UnclearArgumentsError
from loadbalancer.net.hostnames import is_loopback

TIMEOUT_SECONDS = 15.0
LABEL_HEADER = "X-Causal-Label"

Command = tuple[str, Sequence[int], Callable[..., None]]
"""A command's help text, its accepted argument counts and its handler."""
Commands = Mapping[str, Command]


class FrontEndError(Exception):
    """A load balancer has not responded, or has reached no replica."""


class InteractiveSession:
    """An HTTP session with a sample service that never reads older data than it has already seen.

    Each request sends back the `X-Causal-Label` header of the previous response.

    Args:
        url: The load balancer's URL.
        service: The service name, which appears in the prompt and in error messages.
        fallback_urls: Other load balancers of the same replicas, which take over in turn if one fails.
        is_verbose: Whether to print the replica and the timestamp of each response to standard error.
        read_line: Shows a prompt and returns what the user types, or raises `click.Abort`.
        build_commands: Returns commands to offer beside those of the service.
    """

    def __init__(
        self,
        url: str,
        service: str,
        *,
        fallback_urls: Sequence[str] = (),
        is_verbose: bool = False,
        read_line: Callable[[str], str] = lambda prompt: click.prompt(prompt, prompt_suffix=""),
        build_commands: Callable[["InteractiveSession"], Commands] = lambda _: {},
    ) -> None:
        self._urls = deque(each.rstrip("/") for each in (url, *fallback_urls))
        """The load balancers, starting with the one in use."""
        self._is_verbose = is_verbose
        self._service = service
        self._label = ""
        self._read_line = read_line
        self._build_commands = build_commands
        self._has_request_failed = False
        """Whether the latest request has failed."""

    def add_fallback(self, url: str) -> None:
        """Add a load balancer that takes over if the others fail."""
        self._urls.append(url.rstrip("/"))

    def request(
        self,
        method: str,
        *path: str,
        body: Any = None,
        key: str = "",
        query: str = "",
        is_quiet: bool = False,
    ) -> Any:
        """Send a request, and return the `message` field of the response, or an error message on failure.

        Args:
            path: The path segments.
            body: A value to send as JSON, or None for no body.
            key: The idempotency key for a write. If empty, a new one is generated.
            query: The query string, including the question mark.
            is_quiet: Whether to leave out the line that names the replica, unless it has refused.
        """
        self._has_request_failed = True
        headers = {LABEL_HEADER: self._label} if self._label else {}
        if method != "GET":
            headers["Idempotency-Key"] = key or uuid.uuid4().hex
        data = None if body is None else json.dumps(body).encode()
        target = "".join(f"/{quote(part, safe='')}" for part in path) + query

        # Each front end gets the same key and label, so a write acts once and a read is never older.
        for remaining in reversed(range(len(self._urls))):
            try:
                return self._send(method, target, data, headers, is_quiet)
            except FrontEndError as error:
                failure = str(error)

            self._urls.rotate(-1)
            if remaining:
                click.echo(f"{failure}; switching to {self._urls[0]}", err=True)
        return failure

    def _send(
        self, method: str, target: str, data: bytes | None, headers: dict[str, str], is_quiet: bool
    ) -> Any:
        """Send a request to the current load balancer. Return as `request` does, or raise `FrontEndError`."""
        url = self._urls[0]
        try:
            with _open(Request(url + target, data, headers, method=method)) as response:  # noqa: S310 - the user's URL
                text = response.read()
        except (OSError, HTTPException, ValueError) as error:
            raise FrontEndError(f"no response from {url}: {getattr(error, 'reason', error)}") from None

        try:
            message = json.loads(text)["message"]
        except (ValueError, KeyError, TypeError):
            return f"{url} does not serve the {self._service} service; check --url"

        replica = response.headers.get("X-Served-By")
        if replica is None and response.status >= 500:
            raise FrontEndError(message)

        if replica is not None and self._is_verbose and (response.status >= 500 or not is_quiet):
            source = describe_source(replica, response.status, response.headers)
            click.secho(f"[{source}]", dim=True, err=True)

        self._has_request_failed = response.status >= 400
        self._label = response.headers.get(LABEL_HEADER, self._label)
        code = response.headers.get("X-Error-Code")
        if code == "invalid_label":
            self._label = ""  # The label belongs to a different fleet, so start a new session.

        # The service advises a retry with the same key, but a command that is typed again gets a new one.
        if code == "under_replicated":
            return "<Error> the update has too few copies but may still take effect; do not repeat it yet"
        return message

    def run_prompt(
        self,
        commands: Commands,
        split_arguments: Callable[[str, str], list[str]] = lambda _, text: text.split(),
    ) -> bool:
        """Print the service's greeting and the command list, then execute typed commands until the user
        exits. Return whether all commands have succeeded.

        Args:
            split_arguments: Takes the name of a command and the rest of its line, and returns the arguments.
        """
        commands = {**commands, **self._build_commands(self)}

        click.echo(self.request("GET", ""))
        _print_commands(commands)

        results: list[bool] = []
        with suppress(click.Abort):
            while True:
                name, *rest = self._read_line(f"{self._service}> ").split(maxsplit=1) or [""]
                if name in ("exit", "quit"):
                    return all(results)

                if name and not name.startswith("#"):  # A comment must not fail a script.
                    results.append(False)  # The input may end in the middle of a command's own prompts.
                    get_arguments = partial(split_arguments, name, "".join(rest))
                    results[-1] = self._run_command(commands, name, get_arguments)

        click.echo()
        return all(results)

    def _run_command(self, commands: Commands, name: str, get_arguments: Callable[[], list[str]]) -> bool:
        """Execute a command, and return whether it has succeeded."""
        if name in ("help", "?"):
            _print_commands(commands)
            return True
        if name not in commands:
            click.echo(f"unknown command {name!r}; choose one of {', '.join(commands)}, help, exit")
            return False

        usage, argument_counts, handler = commands[name]
        self._has_request_failed = False
        try:
            arguments = get_arguments()
            if len(arguments) not in argument_counts:
                raise UnclearArgumentsError(f"{name} {usage}")
            handler(*arguments)
        except UnclearArgumentsError as error:
            click.echo(error)
            return False
        return not self._has_request_failed


def _open(request: Request) -> Any:
    """Return the response to a request, whatever its status is."""
    # To the proxy of `http_proxy`, a loopback address would mean its own machine.
    is_local = is_loopback(urlsplit(request.full_url).hostname or "")

    try:
        return build_opener(ProxyHandler({} if is_local else None)).open(request, timeout=TIMEOUT_SECONDS)
    except HTTPError as error:
        return error


def describe_source(replica: str, status: int, headers: Mapping[str, str]) -> str:
    """Name the replica that has responded, with its value timestamp or the outcome of its cache lookup."""
    # The label of a refusal includes updates that the client has seen and the replica lacks.
    if status >= 500:
        return f"{replica} refused"

    if LABEL_HEADER in headers:
        entries = re.findall(r"([^|~]+)~\w+:(\d+)", headers[LABEL_HEADER])
        timestamp = " ".join(f"{name}:{count}" for name, count in entries)
        return f"{replica}, timestamp {{{timestamp}}}"

    if "X-Cache" in headers:
        return f"{replica}, cache {headers['X-Cache']}"
    return replica


def _print_commands(commands: Commands) -> None:
    for name, (description, _, _) in commands.items():
        click.echo(f"  {name:<8} {description}")
    click.echo("  help     list the commands")
    click.echo("  exit     leave")


def print_response(response: Any, format_message: Callable[[Any], str]) -> None:
    """Print a result of `InteractiveSession.request`: a string as is, others via `format_message`."""
    click.echo(response if isinstance(response, str) else format_message(response))
