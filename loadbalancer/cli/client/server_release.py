"""Refuses a server from before 2.0, and says how to upgrade it. No I/O.

A command asks `PROBE_PATH` before its first request, which may already be a change. Only the commands that
carry out an upgrade, or precede one, continue with such a server.
"""

from loadbalancer.api.advice import cite_page
from loadbalancer.api.commands import Command
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli import address
from loadbalancer.cli.address import CONTAINER_SCHEME, SSH_SCHEME, redact_url
from loadbalancer.cli.client.response import AdminResponse, describe_other_program, extract_message
from loadbalancer.cli.errors import CommandError

PROBE_PATH = "/lb/session"
"""It needs neither a token nor a service, and a standby forwards it to the leader."""


def check_probe(response: AdminResponse, url: str) -> None:
    """Raise `CommandError` unless the response to `PROBE_PATH` comes from release 2.0 or a later one."""
    if response.release:
        return

    # A proxy's error page and another program name no release either, so only the body proves an old server.
    session = extract_message(response, url)
    if not isinstance(session, dict) or session.keys() != {"required", "valid"}:
        raise CommandError(describe_other_program(response, url), code=ErrorCode.UNEXPECTED_RESPONSE)

    raise CommandError(
        f"the load balancer at {redact_url(url)} runs a release before 2.0, so nothing was changed\n"
        f"Before you upgrade it, read {cite_page('docs/reference/upgrading.md')}\n{_advise_on_upgrade(url)}",
        code=ErrorCode.UNSUPPORTED_BY_SERVER,
    )


def _advise_on_upgrade(url: str) -> str:
    if url.startswith(SSH_SCHEME):
        return f"Then run `{Command('setup', [url.removeprefix(SSH_SCHEME)])}`."
    if url == f"unix:{address.SERVER_SOCKET}":
        return f"Then run `{Command('setup')}`."
    if url.startswith(CONTAINER_SCHEME):
        return (
            f"If it belongs to a Compose project, run `{Command('up')}` there.\n"
            "Otherwise, give its container this release's image."
        )
    return (
        f"If you installed it with `setup`, run `{Command('setup', ['USER@HOST'])}`.\n"
        f"Otherwise, install this release on its machine, and run `{Command('hot-restart')}`.\n"
        "If it is a standby, upgrade the leader too."
    )
