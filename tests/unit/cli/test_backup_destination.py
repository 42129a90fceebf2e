"""`backup` and `restore` with `--destination`, which must not act on production."""

import pytest

from tests.support.folders import write_files
from tests.support.harness import loadbalancer

RESTORE = ("restore", "empty.tar", "--project")
MOVE = ("backup", "new.tar", "--move")


@pytest.mark.parametrize(
    ("overlay", "arguments", "is_refused"),
    [
        ("", (*RESTORE, "shop", "-d", "test"), True),
        ("", (*MOVE, "-d", "test"), True),
        ("", (*RESTORE, "shop.test", "-d", "test"), False),
        ("", (*RESTORE, "other"), False),
        ('project.server = "https://test.invalid"', (*RESTORE, "shop", "-d", "test"), False),
    ],
)
def test_destination_keeps_the_command_from_production(tmp_path, monkeypatch, overlay, arguments, is_refused):
    project = 'project = { name = "shop", server = "https://shop.invalid" }\nservice.web.image = "shop"'
    monkeypatch.chdir(write_files(tmp_path, {"lb.toml": project, "lb.test.toml": overlay, "empty.tar": ""}))

    result = loadbalancer(*arguments)
    assert result.returncode == (2 if is_refused else 1), result.stderr
    assert ("leave out --destination" in " ".join(result.stderr.split())) is is_refused
