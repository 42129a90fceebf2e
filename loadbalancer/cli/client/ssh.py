"""Runs commands on a server through the user's own `ssh`, so that its keys, configuration and known hosts
apply.

All commands for one server share one connection (`ControlMaster` in ssh_config(5)). The user is therefore
asked for a passphrase only once, and a firewall that limits logins sees only one.
"""

import atexit
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Self

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.address import SSH_SCHEME
from loadbalancer.cli.errors import AdminUnavailableError, CommandError
from loadbalancer.util.printable import make_printable

# `ssh` may pass the names on to a shell, in a ProxyCommand, so they must not have special characters.
_DESTINATION = re.compile(
    r"(?:(?P<user>\w[\w.@-]*)@)?(?P<host>\w[\w.-]*|\[[0-9a-fA-F:.]+\])(?::(?P<port>\d{1,5}))?", re.ASCII
)

_BARE_IPV6_DESTINATION = re.compile(r"(?P<user>.*@)?(?P<host>[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*)")

# `ssh` exits with 255 whether the network or the login has failed, so only its text tells them apart.
# OpenSSH does not translate that text.
_REJECTED_LOGIN = re.compile(
    r"Permission denied \(|Too many authentication failures|Host key verification failed"
)

_OPTIONS = ("-T", "-oConnectTimeout=30", "-oServerAliveInterval=15", "-oRemoteCommand=none")

IDLE_SECONDS = 60
"""How long an unused connection stays open. This ends the connection of a client that was killed."""


@dataclass(frozen=True, slots=True)
class SshDestination:
    """A server to log in to. `ssh` chooses the user and the port if they are empty."""

    user: str
    host: str
    port: str

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `[ssh://][USER@]HOST[:PORT]`, or raise `CommandError`."""
        # As with `ssh`, an IPv6 address needs brackets only in a URL or before a port.
        if bare := _BARE_IPV6_DESTINATION.fullmatch(text):
            text = bare.expand(r"\g<user>[\g<host>]")

        match = _DESTINATION.fullmatch(text.removeprefix(SSH_SCHEME).rstrip("/").replace("%40", "@"))
        if match is None or not 0 < int(match["port"] or 22) < 65536:
            raise CommandError(  # The text is not quoted, because it may contain a password.
                "the SSH address is invalid; write it as ssh://USER@HOST or ssh://USER@HOST:PORT",
                code=ErrorCode.INVALID_URL,
            )
        return cls(**match.groupdict(""))

    def __str__(self) -> str:
        user = f"{self.user}@" if self.user else ""
        port = f":{self.port}" if self.port else ""
        return f"{user}{self.host}{port}"

    @property
    def arguments(self) -> tuple[str, ...]:
        """The arguments of `ssh` that come between its other options and the command."""
        user = ("-l", self.user) if self.user else ()
        port = ("-p", self.port) if self.port else ()
        return (*user, *port, "--", self.host.strip("[]"))


def prepare_command(destination: SshDestination, program: Sequence[str]) -> tuple[str, ...]:
    """Log in unless that has happened, and return the local command that runs `program` on the server.

    The user's login shell parses the arguments. They must contain no newline, backslash or exclamation mark,
    because tcsh and fish do not take those literally between quotes.

    Raises:
        AdminUnavailableError: The login has failed.
    """
    return (*_log_in(destination), shlex.join(program))


def is_login_rejected(output: str) -> bool:
    """Return whether the error output of `ssh` says that another login would fail too."""
    return _REJECTED_LOGIN.search(output) is not None


@cache
def _log_in(destination: SshDestination) -> tuple[str, ...]:
    """Open the shared connection. This runs in the foreground, because `ssh` may ask on the terminal."""
    if shutil.which("ssh") is None:
        raise AdminUnavailableError(f"cannot connect to {destination} without ssh; install OpenSSH")
    command = ("ssh", *_OPTIONS, *_share_connection(destination), *destination.arguments)
    # A pipe would stay open for as long as the connection does.
    with tempfile.TemporaryFile() as errors:
        status = subprocess.call([*command, "true"], stdin=subprocess.DEVNULL, stdout=errors, stderr=errors)
        errors.seek(0)
        reason = make_printable(" ".join(errors.read().decode(errors="replace").split()))
    if status:
        # In a URL, `ssh` ends the user's name at its first @.
        url = SSH_SCHEME + str(destination).replace("@", "%40", destination.user.count("@"))
        raise AdminUnavailableError(
            f"cannot log in to {destination} ({reason}); check that `ssh {url}` works"
        )
    return command


@cache
def _share_connection(destination: SshDestination) -> tuple[str, ...]:
    """Return the options that share a connection, and arrange for it to close when this process exits."""
    if sys.platform == "win32":  # Its OpenSSH cannot share connections.
        return ()
    folder = tempfile.mkdtemp(prefix="lb-ssh-", dir="/tmp")  # TMPDIR may be too long for a socket's path.
    path = f"-oControlPath={folder}/control"

    def close() -> None:
        command = ["ssh", path, "-O", "exit", *destination.arguments]
        subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True)
        shutil.rmtree(folder, ignore_errors=True)

    atexit.register(close)
    return (path, "-oControlMaster=auto", f"-oControlPersist={IDLE_SECONDS}")
