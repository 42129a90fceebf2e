"""Commands over SSH, with a stand-in for `ssh` that runs the remote command on this machine."""

import os
import shlex
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.cli import address
from loadbalancer.cli.client import ssh, waiting
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.ssh import SshDestination
from loadbalancer.cli.errors import CommandError, NotRunningError
from loadbalancer.cli.server.shell import ServerShell

SSH = """#!/bin/sh
folder=$(dirname "$0")
for command; do :; done
[ "$command" != true ] || exit 0
echo "$command" >> "$folder/commands"
[ ! -e "$folder/failure" ] || { cat "$folder/failure" >&2; exit 255; }
printf 'docker\\nWelcome + goodbye'
exec sh -c "exec $command"
"""


@pytest.fixture(autouse=True)
def _stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n'
    for name, script in (("ssh", SSH), ("python3", python)):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(address, "SERVER_SOCKET", f"/{uuid.uuid4().hex}/admin.sock")
    monkeypatch.setattr(ssh, "_share_connection", lambda destination: ())


@pytest.fixture
def client() -> Iterator[AdminClient]:
    with AdminClient(f"ssh://me@{uuid.uuid4().hex}.test", None) as client:
        yield client


def test_greeting_of_the_shell_is_skipped(client: AdminClient) -> None:
    # Only the relay can have reported that nothing listens.
    with pytest.raises(NotRunningError):
        client.list_services()


def test_commands_pass_any_login_shell(client: AdminClient, tmp_path: Path) -> None:
    with pytest.raises(NotRunningError):
        client.list_services()
    facts = ServerShell(SshDestination.parse("me@server.test"))._read_facts("echo 'a!'\necho b")

    assert facts.split() == ["a!", "b"]
    commands = (tmp_path / "commands").read_text().splitlines()
    assert len(commands) == 2
    assert set("!\\").isdisjoint("".join(commands))


def test_rejected_login_is_not_repeated(client: AdminClient, tmp_path: Path) -> None:
    (tmp_path / "failure").write_text("me@server: Permission denied (publickey).")

    for _ in range(2):
        with pytest.raises(CommandError, match="publickey"):
            client.get_status(retry_if=waiting.is_restarting)

    assert len((tmp_path / "commands").read_text().splitlines()) == 1


def test_failure_of_the_network_may_be_retried(client: AdminClient, tmp_path: Path) -> None:
    (tmp_path / "failure").write_text("ssh: connect to host server port 22: Network is unreachable")
    with pytest.raises(CommandError) as raised:
        client.list_services()
    assert waiting.is_unavailable(raised.value)

    (tmp_path / "failure").unlink()
    with pytest.raises(NotRunningError):
        client.list_services()
