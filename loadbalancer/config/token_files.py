"""The files of a generated admin token, through which the server hands it to its user's commands.

    admin-tokens/FLEET/token        the token, which outlasts restarts
    admin-tokens/FLEET/HOST-PORT    empty, and locked while a load balancer listens at that address

Any local user can listen on a free port, and would get the token from the next command. A command therefore
connects first, and sends the token only if the address that it has reached is locked.
"""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import quote

from loadbalancer.util import private_files
from loadbalancer.util.clock_and_random import new_rng, new_token

TOKENS_FOLDER = "admin-tokens"

_TOKEN_FILE = "token"  # noqa: S105
_TOKEN_BYTES = 16


def get_token_file(state_folder: Path, fleet: str) -> Path:
    return state_folder / TOKENS_FOLDER / fleet / _TOKEN_FILE


def generate_token() -> str:
    return new_token(_TOKEN_BYTES)


def load_token(file: Path) -> str:
    """Return the token in a file. A missing or damaged file gets a new one. May raise `OSError`."""
    if token := _read_token(file):
        return token

    # Two load balancers of a fleet may start at the same moment, and must end up with one token.
    with _lock_folder(file.parent):
        if not (token := _read_token(file)):
            token = generate_token()
            private_files.write_atomically(file, f"{token}\n".encode())
    return token


def has_token(file: Path, token: str) -> bool:
    """Return whether a file can be read, and holds `token`."""
    with suppress(OSError):
        return _read_token(file) == token
    return False


def save_token(file: Path, token: str) -> None:
    """Replace the token in a file. May raise `OSError`."""
    with _lock_folder(file.parent):
        private_files.write_atomically(file, f"{token}\n".encode())


@contextmanager
def offer_token(file: Path, listener: socket.socket) -> Iterator[None]:
    """Let commands send the token in `file` to `listener` during a `with` block. May raise `OSError`."""
    import fcntl

    host, port = listener.getsockname()[:2]
    is_dual_stack = host == "::" and not listener.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    name = _format_address("*" if is_dual_stack else host, port)

    descriptor = os.open(file.with_name(name), os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        # Both processes of a hot restart listen for a while, so each locks a byte of its own.
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, new_rng().getrandbits(30))
        yield
    finally:
        os.close(descriptor)


def is_offered(file: Path) -> bool:
    """Return whether any running load balancer offers the token in `file`. May raise `OSError`."""
    return any(map(_is_locked, file.parent.glob("*-*")))


def find_token(state_folder: Path, own_address: str, peer_address: str, peer_port: int) -> str:
    """Return the token for a TCP connection, or "" unless it leads to a load balancer of this user."""
    hosts = [peer_address]
    peer = ip_address(peer_address)
    if peer.is_loopback or peer_address == own_address:
        hosts += ["0.0.0.0" if peer.version == 4 else "::", "*"]  # noqa: S104

    for host in hosts:
        with suppress(OSError):
            for lock in (state_folder / TOKENS_FOLDER).glob(f"*/{_format_address(host, peer_port)}"):
                if _is_locked(lock):
                    return _read_token(lock.with_name(_TOKEN_FILE))
    return ""


def _format_address(host: str, port: int) -> str:
    return f"{quote(host, safe='')}-{port}"


def _read_token(file: Path) -> str:
    """Return the token in a file, or "" if it has none. Nobody could guess a token of this length."""
    try:
        token = file.read_bytes().strip()
    except FileNotFoundError:
        return ""
    return token.decode() if token.isalnum() and len(token) >= 2 * _TOKEN_BYTES else ""


def _is_locked(file: Path) -> bool:
    descriptor = os.open(file, os.O_WRONLY)
    try:
        os.lockf(descriptor, os.F_TEST, 0)
    except (BlockingIOError, PermissionError):  # POSIX allows both.
        return True
    finally:
        os.close(descriptor)
    return False


@contextmanager
def _lock_folder(folder: Path) -> Iterator[None]:
    import fcntl

    private_files.make_folder(folder)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
