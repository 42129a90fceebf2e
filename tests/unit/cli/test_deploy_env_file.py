"""`deploy --env-file` reads a local file and sends its variables."""

from pathlib import Path
from typing import Any

import pytest

from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError
from tests.support.harness import loadbalancer


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Record the bodies of deployment requests, and reject each."""
    bodies: list[Any] = []

    def reject(client: AdminClient, payload: Any, consent: str) -> None:
        bodies.append(payload)
        raise CommandError("rejected")

    monkeypatch.setattr(AdminClient, "deploy", reject)
    monkeypatch.setattr(AdminClient, "_fetch_notes", lambda *_: [])
    return bodies


def test_later_files_and_env_take_precedence(tmp_path: Path, sent: list[Any]) -> None:
    (first := tmp_path / "a.env").write_bytes(b"\xef\xbb\xbfA=1\r\n# note\r\nB='x=$y'\r\nC=1\r\nD=1\r\n")
    (second := tmp_path / "b.env").write_text("export C=2\n")
    loadbalancer("deploy", "--env-file", str(first), "--env-file", str(second), "--env", "D=3")
    assert [body["env"] for body in sent] == [{"A": "1", "B": "x=$y", "C": "2", "D": "3"}]


@pytest.mark.parametrize("content", [None, 'A="s3cret\n'])
def test_invalid_file_deploys_nothing(tmp_path: Path, sent: list[Any], content: str | None) -> None:
    file = tmp_path / "prod.env"
    if content is not None:
        file.write_text(content)
    result = loadbalancer("deploy", "--env-file", str(file))
    assert (result.returncode, sent) == (2, [])
    assert "prod.env" in result.stderr
    assert "s3cret" not in result.stderr


@pytest.mark.parametrize(
    ("entry", "is_warned"),
    [
        ("KEY:s3cret", True),
        ("KEY:s3cret==", True),
        (f"KEY:{'s3cret' * 7}A=", True),
        (f"KEY:{'s3cret-_' * 5}abA=", True),
        (f"KEY:base64:{'s3cret' * 7}A=", True),
        ("Features:Show_The_New_Checkout_To_All_Users=", False),
        ("KEY:postgres://u:s3cret@db/shop?sslmode=require", True),
        ("Log:Level=1", False),
        ("ConnectionStrings:DefaultConnection=", False),
        ("Api:Url=http://api/?a=1", False),
        ("URL=http://api/", False),
        ("KEY", False),
        ("Jwt:Key", False),
    ],
)
def test_warns_about_a_colon_in_place_of_the_equals_sign(sent, monkeypatch, entry, is_warned):
    monkeypatch.setenv("Jwt:Key", "s3cret")
    result = loadbalancer("deploy", "--env", entry)
    assert len(sent) == 1
    assert ("KEY=VALUE" in result.stderr, "warning" in result.stderr.lower()) == (is_warned, is_warned)
    assert "s3cret" not in result.stderr
