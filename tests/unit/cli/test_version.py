from typing import Any

import pytest
from click.testing import CliRunner

from loadbalancer import __version__
from loadbalancer.cli.build_info import make_compile_command
from loadbalancer.cli.commands.root import commands
from loadbalancer.proxy.message import header_forwarding


@pytest.mark.parametrize("argument", ["--version", "version"])
def test_version_reports_build_type(argument: str) -> None:
    build = "interpreted" if header_forwarding.__file__.endswith(".py") else "compiled"
    result = CliRunner().invoke(commands, [argument])
    assert result.stdout == f"loadbalancer, version {__version__} ({build})\n"
    assert result.stderr


PIP = "LOADBALANCER_COMPILE=1 /env/python -m pip install --force-reinstall --no-cache-dir --no-deps"
UV = "LOADBALANCER_COMPILE=1 uv pip install --python /env/python --reinstall --no-cache --no-deps"
GIT = {"url": "https://example.com/lb.git", "vcs_info": {"vcs": "git", "commit_id": "00453e4"}}


@pytest.mark.parametrize(
    ("origin", "installer", "command"),
    [
        (GIT, "pip", f"{PIP} git+https://example.com/lb.git@00453e4"),
        (GIT, "uv", f"{UV} git+https://example.com/lb.git@00453e4"),
        ({"url": "file:///my%20code/lb", "dir_info": {}}, "pip", f"{PIP} '/my code/lb'"),
        ({"url": "https://example.com/lb.tar.gz"}, "pip", f"{PIP} https://example.com/lb.tar.gz"),
        ({"url": "file:///lb-1-py3-none-any.whl"}, "pip", ""),
        ({}, "pip", ""),
    ],
)
def test_compile_command_reinstalls_same_sources(
    origin: dict[str, Any], installer: str, command: str
) -> None:
    assert make_compile_command(origin, installer, "/env/python") == command
