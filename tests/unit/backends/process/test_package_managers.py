"""Which of pip's sources a build passes on to uv."""

import os
from pathlib import Path

import pytest

from loadbalancer.backends.process.package_managers import share_pip_sources
from loadbalancer.errors import BackendError
from tests.support.folders import write_files

CONFIG = """
[global]
index-url = https://global.test
find-links = missing
[install]
index_url = https://install.test
extra-index-url =
    https://one.test
    https://two.test
"""

EXTRA = ["--extra-index-url https://one.test", "--extra-index-url https://two.test"]


@pytest.mark.parametrize(
    ("files", "variables", "options"),
    [
        ({}, {}, [*EXTRA, "--index-url https://install.test"]),
        ({}, {"PIP_INDEX_URL": "https://variable.test"}, [*EXTRA, "--index-url https://variable.test"]),
        ({}, {"PIP_NO_INDEX": "yes"}, [*EXTRA, "--no-index"]),
        ({"requirements.txt": "-i https://project.test"}, {}, EXTRA),
        (
            {"requirements.txt": "-r a/b.txt", "a/b.txt": "-r c.txt", "a/c.txt": "-i https://c.test"},
            {},
            EXTRA,
        ),
        ({"requirements.txt": "-r requirements.txt"}, {}, [*EXTRA, "--index-url https://install.test"]),
        ({"uv.lock": ""}, {}, []),
        ({}, {"PIP_CONFIG_FILE": os.devnull}, []),
    ],
)
def test_options_follow_the_precedence_of_pip(
    files: dict[str, str], variables: dict[str, str], options: list[str], tmp_path: Path
) -> None:
    write_files(tmp_path, {"pip.conf": CONFIG})
    environ = {"PIP_CONFIG_FILE": str(tmp_path / "pip.conf"), **variables}

    added = share_pip_sources(write_files(tmp_path / "1", {"app.py": "", **files}), environ)

    assert bool(added) == bool(options)
    if options:
        assert (tmp_path / "1.constraints").read_text().splitlines() == options
        assert (tmp_path / "1.constraints").stat().st_mode & 0o077 == 0


def test_constraints_of_pip_join_those_of_uv(tmp_path: Path) -> None:
    write_files(tmp_path, {"pins.txt": ""})
    environ = {"PIP_CONFIG_FILE": os.devnull, "PIP_CONSTRAINT": "pins.txt", "UV_CONSTRAINT": "own.txt"}

    added = share_pip_sources(tmp_path, environ)

    assert added["UV_CONSTRAINT"].split() == ["own.txt", (tmp_path / "pins.txt").as_uri()]


def test_malformed_file_is_named_but_not_quoted(tmp_path: Path) -> None:
    write_files(tmp_path, {".config/pip/pip.conf": "index-url = https://me:hunter2@packages.test"})

    with pytest.raises(BackendError, match=r"pip\.conf") as failure:
        share_pip_sources(tmp_path / "1", {"HOME": str(tmp_path)})
    assert "hunter2" not in str(failure.value)
