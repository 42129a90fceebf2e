"""Freezes what a release's `up` has stored about a Compose project, in `tests/frozen/compose`.

The project has a web service and a worker, was deployed with `--env-file`, and has two versions.

The case `compose-project` has all objects of such a project, with one version. The code in the container of
its load balancer cannot be frozen, so that container has been killed, and its image is a stand-in.
"""

import json
from pathlib import Path
from typing import Any

from analysis.harness.docker_cli import docker
from loadbalancer.cli.compose.reading.image import ensure_image
from tests.support.docker.user_project import UserProject
from tests.support.frozen.documents import FROZEN, read_document, write_document
from tests.support.frozen.engine import (
    BASE_IMAGE,
    DOCUMENT_LABEL,
    decode_text,
    freeze_objects,
    make_anonymous_names,
    thaw_objects,
)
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

_CASE = FROZEN / "cases/compose-project/state.json"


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


def freeze_whole_project(root: Path) -> None:
    project = UserProject(root)
    try:
        _write_case(project)
        options = ("notes", "--worker", "jobs", "--env-file", "production.env")
        image = deploy_with_release(project, find_commit("1.1.0"), root / "release", *options)
        docker("kill", f"{project.name}-notes-1")

        for replica in project.list_replicas("notes"):
            docker("exec", replica, "sh", "-c", "test ! -d /data || printf 'one teapot' >/data/orders.txt")

        objects, anonymous = freeze_objects(project.name)
        objects["engine_defaults"] = _find_engine_defaults()
        write_document(_CASE, objects, _list_values(project, image) | anonymous)
    finally:
        project.remove()


def thaw_whole_project(project: UserProject) -> None:
    """Make `project` one that release 1.1.0 has deployed."""
    _write_case(project)
    project.compose("build")

    objects = read_document(_CASE, _list_values(project, BASE_IMAGE) | make_anonymous_names())

    # This hash covers the name of the project. Without it, Compose accepts a network or a volume as it is.
    for labels in (*objects["networks"].values(), *(each["labels"] for each in objects["volumes"].values())):
        labels.pop("com.docker.compose.config-hash", None)

    # Another test may have the plain name of a replica. The load balancer then adds this prefix too.
    containers = objects["containers"]
    for name in ("notes-1", "notes-jobs-1"):
        containers[f"{project.name}-notes.notes-{name}"] = containers.pop(name)

    thaw_objects(_replace_engine_defaults(objects, objects.pop("engine_defaults"), _find_engine_defaults()))


def _write_case(project: UserProject) -> None:
    project.write("compose.yaml", _COMPOSE_FILE)
    project.write("production.env", f"PORT={project.port}\nSTAGE=production\n")


def _list_values(project: UserProject, own_image: str) -> dict[str, str]:
    images = {"NOTES": f"{project.name}-notes", "JOBS": f"{project.name}-jobs", "OWN": own_image}
    ids = {
        f"{name}_IMAGE": docker("image", "inspect", "--format={{.Id}}", image).removeprefix("sha256:")
        for name, image in images.items()
    }
    return {
        **ids,
        **{f"SHORT_{name}": id[:12] for name, id in ids.items()},
        "ROOT": str(project.directory.parent),
        "PROJECT": project.name,
        "PORT": str(project.port),
    }


def _find_engine_defaults() -> dict[str, Any]:
    container = docker("create", BASE_IMAGE)
    [details] = json.loads(docker("inspect", container))
    docker("rm", container)
    return {"Env": details["Config"]["Env"], "HostConfig": details["HostConfig"]}


def _replace_engine_defaults(value: Any, frozen: dict[str, Any], present: dict[str, Any]) -> Any:
    """A container template repeats the defaults of its engine and its base image. Those of another machine
    would count as an edit.
    """
    if isinstance(value, list):
        return [_replace_engine_defaults(item, frozen, present) for item in value]
    if not isinstance(value, dict):
        return value
    if "body" not in value:
        return {key: _replace_engine_defaults(item, frozen, present) for key, item in value.items()}

    body = json.loads(value["body"])
    body["Env"] = sorted({*body["Env"]} - {*frozen["Env"]} | {*present["Env"]})
    for key, default in frozen["HostConfig"].items():
        if body["HostConfig"].get(key, ...) == default:
            body["HostConfig"][key] = present["HostConfig"].get(key, default)
    return value | {"body": json.dumps(body, sort_keys=True, separators=(",", ":"))}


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
