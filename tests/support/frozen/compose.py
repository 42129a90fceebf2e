"""Freezes what a release's `up` has stored about a Compose project, in `tests/frozen/compose`.

The project has a web service and a worker, was deployed with `--env-file`, and has two versions. Its load
balancer is a container with the release's code, which cannot be frozen. So only unit tests read this data.
"""

import json
from pathlib import Path

from analysis.harness.docker_cli import docker
from loadbalancer.cli.compose.reading.image import ensure_image
from tests.support.docker.user_project import UserProject
from tests.support.frozen.documents import FROZEN, write_document
from tests.support.frozen.engine import DOCUMENT_LABEL, decode_text
from tests.support.frozen.released_server import find_commit
from tests.support.releases import Installation

_COMPOSE_FILE = """\
services:
  notes:
    build: .
    command: store
    environment: {STAGE: "${STAGE:-development}"}
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: [/data]
    stop_grace_period: 1s
  jobs: {build: ., entrypoint: [sleep, '900'], stop_grace_period: 1s}
"""


def deploy_with_release(project: UserProject, commit: str, folder: Path, *arguments: str) -> str:
    """Run `up` of a release, and return the image of its load balancer."""
    earlier = Installation(commit, folder)
    image = f"{project.name}-earlier"

    # The container cannot write bytecode, so each of its starts would compile the release again.
    (folder / ".dockerignore").write_text("**/__pycache__")
    dockerfile = (
        f"FROM {ensure_image(None)}\nCOPY . /earlier\nENV PYTHONPATH=/earlier\n"
        "RUN python -m compileall -q /earlier/loadbalancer\n"
    )
    docker("build", "--tag", image, "--file=-", str(folder), stdin=dockerfile, timeout=300)

    with project.setting(**earlier.env):
        project.loadbalancer("up", *arguments, "--lb-image", image)
    return image


def freeze_compose_project(release: str, root: Path) -> None:
    project = UserProject(root)
    project.write("compose.yaml", _COMPOSE_FILE)
    try:
        project.write("production.env", f"PORT={project.port}\nSTAGE=first\n")
        options = ("notes", "--worker", "jobs", "--env-file", "production.env")
        image = deploy_with_release(project, find_commit(release), root / "release", *options)

        project.write("production.env", f"PORT={project.port}\nSTAGE=second\n")
        with project.setting(PYTHONPATH=str(root / "release"), PYTHONSAFEPATH="1"):
            project.loadbalancer("up", "--lb-image", image)

        values = {"ROOT": str(root), "PROJECT": project.name, "PORT": str(project.port)}
        write_document(FROZEN / "compose" / release / "state.json", _freeze_objects(project.name), values)
    finally:
        project.remove()


def _freeze_objects(project: str) -> dict[str, object]:
    names = docker("volume", "ls", "--quiet", f"--filter=name={project}").split()

    frozen: dict[str, object] = {}
    documents = {}
    for volume in json.loads(docker("volume", "inspect", *names)):
        labels = volume["Labels"] or {}
        if DOCUMENT_LABEL in labels:
            documents[labels["loadbalancer.document"]] = json.loads(decode_text(labels[DOCUMENT_LABEL]))
        elif "loadbalancer.choices.text" in labels:
            frozen["choices"] = json.loads(labels["loadbalancer.choices.text"])

    labels = json.loads(docker("inspect", "--format={{json .Config.Labels}}", f"{project}-notes-1"))
    own_labels = {name: value for name, value in labels.items() if name.startswith("loadbalancer.")}
    return frozen | {"load_balancer_labels": own_labels, "documents": documents}
