from click.testing import CliRunner

from loadbalancer import __version__
from loadbalancer.cli.commands import commands
from loadbalancer.proxy import headers


def test_the_version_tells_whether_the_hot_path_is_compiled() -> None:
    build = "interpreted" if headers.__file__.endswith(".py") else "compiled"
    told = CliRunner().invoke(commands, ["--version"]).output
    first, words = told.splitlines()
    assert first == f"loadbalancer, version {__version__} ({build})"
    assert ("LOADBALANCER_COMPILE=1" in words) == (build == "interpreted")
