"""Freezes and thaws the objects of a Docker Engine: containers, volumes, networks and image tags.

Each name or label of a frozen object contains the ID of its run, `@RUN@`, so tests can share an engine.
"""

import json
import re
import secrets
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from analysis.harness.docker_cli import docker, remove_networks
from loadbalancer.config.image_record import compute_content_digest
from tests.support.folders import write_files
from tests.support.frozen.scenario import APP

BASE_IMAGE = "python:3.15-slim"

_DOCKERFILE = f"""\
FROM {BASE_IMAGE}
RUN python -c 'import http.server, json'
WORKDIR /app
ENV LISTEN=0.0.0.0
VOLUME /app/data
CMD ["python", "-S", "app.py"]
COPY . .
"""

DOCUMENT_LABEL = "loadbalancer.document.text"
_MOUNTS_LABEL = "loadbalancer.volume.mounts"
_ANONYMOUS_NAME = re.compile(r"[0-9a-f]{64}")

MAX_ANONYMOUS_VOLUMES = 9


@contextmanager
def new_run() -> Iterator[str]:
    """Yield the ID of a run, and then remove every object that has it."""
    run = secrets.token_hex(4)
    try:
        yield run
    finally:
        containers, volumes = _inspect("container", run), _inspect("volume", run)
        names = {volume["Name"] for volume in volumes} | _list_mounted_volumes(containers)
        names |= _list_marked_volumes(volume["Labels"] or {} for volume in volumes)
        if containers:
            docker("rm", "--force", *(container["Id"] for container in containers))
        if names:
            docker("volume", "rm", "--force", *names)
        remove_networks(*(network["Id"] for network in _inspect("network", run)))
        if tags := _list_tags(run):
            docker("rmi", "--force", "--no-prune", *tags)


def build_images(run: str, folder: Path) -> dict[str, str]:
    """Build `frozen-RUN:1` and `frozen-RUN:2`, and return the placeholders' values for them."""
    values = {}
    for number in (1, 2):
        files = {"app.py": APP.replace("CODE", str(number)), "public/edition.txt": str(number)}
        context = write_files(folder / f"image-{number}", files)
        name = f"frozen-{run}:{number}"
        docker("build", "--tag", name, "--label", f"run={run}", "--file=-", str(context), stdin=_DOCKERFILE)

        [details] = json.loads(docker("image", "inspect", name))
        values[f"IMAGE_{number}"] = details["Id"].removeprefix("sha256:")
        values[f"SHORT_IMAGE_{number}"] = values[f"IMAGE_{number}"][:12]
        values[f"IMAGE_CONTENT_{number}"] = compute_content_digest(details)
    return values


def make_anonymous_names() -> dict[str, str]:
    """Return values for the placeholders of anonymous volumes."""
    return {f"ANONYMOUS_{number}": secrets.token_hex(32) for number in range(MAX_ANONYMOUS_VOLUMES)}


def _inspect(kind: str, run: str) -> list[dict[str, Any]]:
    template = "{{.Names}} {{.Labels}}" if kind == "container" else "{{.Name}} {{.Labels}}"
    listing = docker(kind, "ls", *(["--all"] if kind == "container" else []), "--format", template)
    names = [line.split()[0] for line in listing.splitlines() if run in line]
    return json.loads(docker(kind, "inspect", *names)) if names else []


def _list_mounted_volumes(containers: list[dict[str, Any]]) -> set[str]:
    return {mount["Name"] for container in containers for mount in container["Mounts"] if "Name" in mount}


def _list_marked_volumes(labels: Iterable[Mapping[str, str]]) -> set[str]:
    """Return the anonymous volumes that markers name. Those that a seeded volume hides are not mounted."""
    return {name for own in labels for name in json.loads(own.get(_MOUNTS_LABEL, "{}")).values()}


def _list_tags(run: str) -> dict[str, str]:
    filters = [f"--filter=reference={pattern}" for pattern in (f"*{run}*", f"*:*{run}*")]
    listing = docker("images", *filters, "--no-trunc", "--format", "{{.Repository}}:{{.Tag}} {{.ID}}")
    return dict(line.split() for line in sorted(listing.splitlines()) if run in line)


def freeze_objects(run: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Describe the objects of a run. Also return the values of the placeholders for its anonymous volumes."""
    containers = sorted(_inspect("container", run), key=lambda container: container["Created"])
    mounted = sorted(_list_mounted_volumes(containers))

    # A leader lock names a process of the machine.
    labels = {volume["Name"]: volume["Labels"] or {} for volume in _inspect("volume", run)}
    labels = {name: own for name, own in labels.items() if "loadbalancer.fleet" not in own}

    anonymous = [name for name in mounted if _ANONYMOUS_NAME.fullmatch(name)]
    anonymous += sorted(_list_marked_volumes(labels.values()).difference(mounted))
    assert len(anonymous) <= MAX_ANONYMOUS_VOLUMES

    volumes = {name: {"labels": own} for name, own in labels.items()}
    _decode_documents(volumes)
    for name in mounted:
        volumes.setdefault(name, {"labels": {}})["orders"] = _run_on_volume(name, "cat orders.txt || true")

    objects = {
        "tags": _list_tags(run),
        "networks": {network["Name"]: network["Labels"] for network in _inspect("network", run)},
        "volumes": volumes,
        "containers": {container["Name"][1:]: _describe_container(container) for container in containers},
    }
    return objects, {f"ANONYMOUS_{number}": name for number, name in enumerate(anonymous)}


def _decode_documents(volumes: dict[str, Any]) -> None:
    first_names: dict[str, str] = {}
    for name, volume in volumes.items():
        if payload := volume["labels"].pop(DOCUMENT_LABEL, None):
            first = first_names.setdefault(payload, name)
            volume |= {"document": json.loads(decode_text(payload))} if first == name else {"same_as": first}


def decode_text(payload: str) -> str:
    return zlib.decompress(urlsafe_b64decode(payload)).decode()


def encode_text(text: str) -> str:
    return urlsafe_b64encode(zlib.compress(text.encode())).decode()


def _describe_container(details: dict[str, Any]) -> dict[str, Any]:
    config = details["Config"]
    [image] = json.loads(docker("image", "inspect", details["Image"]))
    [(network, endpoint)] = details["NetworkSettings"]["Networks"].items()
    return {
        "image": config["Image"],
        "entrypoint": config["Entrypoint"] or [],
        "command": config["Cmd"] or [],
        "is_running": details["State"]["Running"],
        "has_init": bool(details["HostConfig"].get("Init")),
        "hostname": config["Hostname"],
        "network": network,
        "aliases": endpoint["Aliases"] or [],
        "mounts": [f"{each['Name']}:{each['Destination']}" for each in details["Mounts"] if "Name" in each],
        "env": [entry for entry in config["Env"] if entry not in image["Config"]["Env"]],
        "labels": config["Labels"],
    }


def _run_on_volume(volume: str, script: str) -> str:
    options = ("--rm", "--network=none", f"--volume={volume}:/data", "--workdir=/data")
    return docker("run", *options, BASE_IMAGE, "sh", "-c", script)


def thaw_objects(objects: Mapping[str, Any]) -> None:
    """Create what `freeze_objects` has described. The images must exist."""
    for tag, image in objects["tags"].items():
        docker("tag", image, tag)
    for name, labels in objects["networks"].items():
        docker("network", "create", *_format_options("label", labels), name)

    for name, volume in objects["volumes"].items():
        labels = dict(volume["labels"])
        if (document := objects["volumes"][volume.get("same_as", name)].get("document")) is not None:
            labels[DOCUMENT_LABEL] = encode_text(json.dumps(document))
        docker("volume", "create", *_format_options("label", labels), name)
        if volume.get("orders"):
            _run_on_volume(name, f"printf '{volume['orders']}' > orders.txt")

    for name, container in objects["containers"].items():
        entrypoint = container.get("entrypoint", [])
        docker(
            *(("run", "--detach") if container["is_running"] else ("create",)),
            *(f"--name={name}", f"--hostname={container['hostname']}", f"--init={container['has_init']}"),
            f"--network={container['network']}",
            *(f"--network-alias={alias}" for alias in container["aliases"]),
            *(f"--volume={mount}" for mount in container["mounts"]),
            *(f"--env={entry}" for entry in container["env"]),
            *_format_options("label", container["labels"]),
            *(f"--entrypoint={program}" for program in entrypoint[:1]),
            container["image"],
            *entrypoint[1:],
            *container["command"],
        )


def _format_options(option: str, values: Mapping[str, str]) -> list[str]:
    return [f"--{option}={name}={value}" for name, value in values.items()]
