"""Gives the admin API its token: the user's, or one that is generated into a private file."""

import os
import shlex
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import structlog
from pydantic import SecretStr

from loadbalancer.admin.auth.access import AdminAccess
from loadbalancer.api.commands import COMMAND_PREFIX_VARIABLE, Command
from loadbalancer.api.defaults import DEFAULT_HOST, DEFAULT_PORT, get_state_folder
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import Remedy
from loadbalancer.config import token_files
from loadbalancer.config.lints.placeholders import is_placeholder_token
from loadbalancer.config.options.global_options import IN_IMAGE_VARIABLE, GlobalOptions
from loadbalancer.config.values.types import STRONG_TOKEN_LENGTH, parse_listen
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.util.private_files import explain_file_error

log = structlog.get_logger(__name__)

_SET_TOKEN_ADVICE = "set admin-token (LB_ADMIN_TOKEN) to the output of `openssl rand -hex 16`"  # noqa: S105


def set_up_access(context: BalancerProcessContext) -> None:
    """Complete `context.admin_access`. A token that cannot be saved is no reason not to serve."""
    settings = context.settings
    access = context.admin_access

    # The user wants the metrics guarded, so a placeholder leaves them to the admin token.
    if access.metrics_token is not None and is_placeholder_token(access.metrics_token):
        access.metrics_token = SecretStr(token_files.generate_token())

    if access.token is not None:
        _warn_about_short_token(access.token)
    elif _has_admin_port(settings):
        access.is_generated = True
        access.has_admin_guests = settings.admin_guests
        context.withheld_files.add(_get_file(context))
        _load_token(access, _get_file(context))


def adopt_token(context: BalancerProcessContext, token: str) -> None:
    """Take over the leader's generated token, so that clients need no other after a failover."""
    access = context.admin_access
    if not token or not access.is_generated or access.token == SecretStr(token):
        return

    access.token = SecretStr(token)
    file = _get_file(context)
    try:
        token_files.save_token(file, token)
    except OSError as error:
        _report_unsaved_token(access, file, error)


@contextmanager
def share_token_with_commands(
    context: BalancerProcessContext, public: socket.socket, admin: socket.socket | None
) -> Iterator[Callable[[], None]]:
    """Let the user's commands find a generated token for each port that serves the admin API. Yield a
    function that ends this.
    """
    listeners = [public] if context.settings.serves_admin_publicly else []
    if admin is not None and admin.family is not socket.AF_UNIX:
        listeners.append(admin)

    with ExitStack() as stack:
        # On a read-only disk, the command's error still says how to print the token.
        if context.admin_access.file_command:
            with suppress(OSError):
                for listener in listeners:
                    stack.enter_context(token_files.offer_token(_get_file(context), listener))
        yield stack.close


def advise_on_dashboard(context: BalancerProcessContext, origin: str | None) -> str:
    """Return how to open an application's dashboard, or "" if its address at `origin` is all one needs."""
    access, settings = context.admin_access, context.settings
    if not access.is_generated or origin is None:
        return ""

    # Whoever has only Docker has no `dashboard` command, and the page itself says how to get the token.
    if os.environ.get(IN_IMAGE_VARIABLE) == "1" or not access.token_command:
        return f"{origin}/lb/ asks for the admin token. {access.advice}"

    options = [] if origin == f"http://{DEFAULT_HOST}:{DEFAULT_PORT}" else ["--url", origin]
    if origin.startswith("https:") and not settings.tls_local:
        options.append("--insecure")  # The certificate is for a name, and `origin` has an address.
    return Remedy("run", Command("dashboard", options))


def _has_admin_port(settings: GlobalOptions) -> bool:
    return settings.serves_admin_publicly or bool(parse_listen(settings.admin_listen)[1])


def _get_file(context: BalancerProcessContext) -> Path:
    return token_files.get_token_file(get_state_folder(), context.configuration.settings.fleet)


def _load_token(access: AdminAccess, file: Path) -> None:
    try:
        access.token = SecretStr(token_files.load_token(file))
        access.file_command = _format_token_command(file)
        access.is_in_file = lambda: bool(
            access.token and token_files.has_token(file, access.token.get_secret_value())
        )
    except OSError as error:
        access.token = SecretStr(token_files.generate_token())
        _report_unsaved_token(access, file, error)


def _format_token_command(file: Path) -> str:
    """Return the command that prints a file. Anybody gets to see it, so it does not name the user."""
    if os.environ.get(IN_IMAGE_VARIABLE) == "1":
        prefix = os.environ.get(COMMAND_PREFIX_VARIABLE) or f"docker exec {socket.gethostname()}"
        return f"{prefix} cat {shlex.quote(str(file))}"

    home = os.path.expanduser("~")
    if file.is_relative_to(home):
        return f"cat ~/{shlex.quote(str(file.relative_to(home)))}"
    return f"cat {shlex.quote(str(file))}"


def _report_unsaved_token(access: AdminAccess, file: Path, error: OSError) -> None:
    access.file_command = ""
    log.warning(
        "cannot save the admin token, so commands are refused",
        code=LogCode.ADMIN_TOKEN_NOT_SAVED,
        reason=f"{file}: {explain_file_error(file, error)}",
        remedy=f"make that directory writable, or {_SET_TOKEN_ADVICE}",
    )


def _warn_about_short_token(token: SecretStr) -> None:
    if len(token.get_secret_value()) < STRONG_TOKEN_LENGTH:
        log.warning(
            "admin API is exposed",
            code=LogCode.ADMIN_API_EXPOSED,
            reason=f"admin-token has fewer than {STRONG_TOKEN_LENGTH} characters, so it could be guessed",
            remedy=f"remove it to get a generated one, or {_SET_TOKEN_ADVICE}",
        )
