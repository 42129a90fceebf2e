"""Runs the current code on what an earlier release has stored."""

from pathlib import Path

from analysis.harness.load_balancer import LoadBalancer
from tests.support.deployments import assert_succeeds, url_of
from tests.support.frozen.process import build_environment
from tests.support.frozen.view import TOKEN
from tests.support.harness import loadbalancer


class ThawedServer(LoadBalancer):
    """A server whose state is below `root`.

    It does not derive from the class in `tests.support.harness`, whose changed defaults would count as edits.
    """

    def __init__(self, root: Path, *options: str) -> None:
        super().__init__(*options, replicas=None, env=build_environment(root))

    def run(self, *arguments: str) -> str:
        result = loadbalancer(*arguments, "--url", url_of(self), "--token", TOKEN)
        assert_succeeds(result)
        return result.stdout
