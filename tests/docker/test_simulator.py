"""The simulator on the Python of the base image: the same traces, byte for byte."""

from analysis.harness.docker_cli import docker
from tests.support.docker.engine import ROOT, SERVER_IMAGE
from tests.support.simulation.fingerprint import fingerprint


def test_traces_match_across_python_versions(images: None) -> None:
    inside = docker(
        *("run", "--rm", "--network", "none", "--volume", f"{ROOT}:/project:ro", "--workdir", "/project"),
        *("--env", "PYTHONPATH=/project", "--env", "PYTHONDONTWRITEBYTECODE=1", "--entrypoint", "python"),
        *(SERVER_IMAGE, "tests/support/simulation/fingerprint.py"),
    )
    assert inside == fingerprint()
