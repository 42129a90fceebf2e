"""Freezes and thaws the objects of a Swarm of two nodes: services, configs, node labels and volumes.

The service has two replicas, and `deploy` has set a variable. From release 1.1.0 on, they mount a volume.
"""

import http.client
import json
import os
import socket
from base64 import b64decode
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from loadbalancer.config.image_record import compute_content_digest
from tests.support.deployments import url_of
from tests.support.frozen.backups import freeze_backup
from tests.support.frozen.documents import FROZEN, parse_release, write_document
from tests.support.frozen.engine import decode_text, encode_text
from tests.support.frozen.released_server import install_release
from tests.support.harness import eventually
from tests.support.startup.sitecustomize import LOG_SOCKET_VARIABLE
from tests.support.swarm.engines import (
    IMAGE,
    WAIT_TIMEOUT_SECONDS,
    OverlayNetwork,
    SwarmCluster,
    SwarmLoadBalancer,
)

FROZEN_IMAGE = "python:3.13-slim"
"""The name that `IMAGE` has in the frozen data."""


def make_load_balancer(anchor: OverlayNetwork, release: str) -> SwarmLoadBalancer:
    volume = ("--volume", f"{anchor.name}:/data") if parse_release(release) >= (1, 1) else ()
    lb = SwarmLoadBalancer(anchor, *volume, "--image", FROZEN_IMAGE, "--stop-timeout", "1", replicas=2)

    # With this variable, the harness changes some defaults, which would count as an edit.
    lb.wrap("env", "-u", LOG_SOCKET_VARIABLE)
    return lb


def list_values(anchor: OverlayNetwork) -> dict[str, str]:
    """Return the values of the placeholders."""
    engines = anchor.engines
    [image] = json.loads(engines.docker("image", "inspect", IMAGE))
    values = {
        "FLEET": anchor.name,
        "NETWORK": engines.docker("network", "inspect", "--format={{.Id}}", anchor.name),
        "PROGRAM": engines.docker("config", "inspect", "--format={{.ID}}", anchor.name),
        "IMAGE": image["Id"].removeprefix("sha256:"),
        "SHORT_IMAGE": image["Id"].removeprefix("sha256:")[:12],
        "IMAGE_CONTENT": compute_content_digest(image),
    }
    for number, node in enumerate(engines.nodes, 1):
        values[f"NODE_ID_{number}"] = engines.docker("node", "inspect", "--format={{.ID}}", node)
        values[f"NODE_{number}"] = node
    return values


def _run_in_replica(lb: SwarmLoadBalancer, hostname: str, script: str) -> str:
    # The admin API of releases before 1.1 does not name the node.
    engines = lb.anchor.engines
    labels = (f"loadbalancer.fleet={lb.anchor.name}", f"loadbalancer.hostname={hostname}")
    services = engines.docker("service", "ls", "--quiet", *(f"--filter=label={label}" for label in labels))
    [service] = engines.docker("service", "inspect", "--format={{.ID}}", *services.split()).split()

    listing = ("ps", "--quiet", f"--filter=label=com.docker.swarm.service.id={service}")
    [(node, container)] = [
        (node, id) for node in engines.nodes for id in engines.docker(*listing, node=node).split()
    ]
    return engines.docker("exec", container, "sh", "-c", script, node=node)


def observe(lb: SwarmLoadBalancer) -> dict[str, Any]:
    """Return the version, the variable and the data of each replica, once no deployment runs."""

    def is_settled() -> bool:
        stage = lb.call("GET", "/lb/deploy").json["message"]["state"]
        states = [replica["state"] for replica in lb.state().values()]
        services = lb.anchor.engines.services(lb.anchor.name)
        return stage in ("idle", "done", "rolled-back") and states == ["up", "up"] and len(services) == 2

    eventually(is_settled, "the service has settled", WAIT_TIMEOUT_SECONDS)
    assert lb.call("GET", "/home").status == 200
    return {
        hostname: {
            "version": replica["version"],
            "mark": _run_in_replica(lb, hostname, "echo $MARK"),
            "rows": _run_in_replica(lb, hostname, "cat /data/rows || true"),
        }
        for hostname, replica in lb.state().items()
    }


def freeze_swarm_backend(release: str, root: Path) -> None:
    with OverlayNetwork(SwarmCluster.find(os.environ["TEST_SWARM"])) as anchor:
        lb = make_load_balancer(anchor, release)
        lb.wrap("env", *(f"{name}={value}" for name, value in install_release(release, root).env.items()))
        folder, values = FROZEN / "swarm" / release, list_values(anchor)

        with lb:
            assert lb.call("POST", "/lb/deploy", {"env": {"MARK": "deployed"}, "bake": 0}).status == 202
            observe(lb)

            rows = {}
            if "--volume" in lb.options:
                for hostname, replica in sorted(lb.state().items()):
                    script = f"printf '{hostname};' >>/data/rows && cat /data/rows"
                    rows[replica["node"]] = _run_in_replica(lb, hostname, script)

            expected = {"started": observe(lb)}
            write_document(folder / "state.json", _freeze_objects(anchor) | {"rows": rows}, values)

            assert lb.call("DELETE", "/lb/deploy").status == 202
            expected["rolled_back"] = observe(lb)
        write_document(folder / "expected.json", expected, values)


def freeze_swarm_backup(release: str, root: Path) -> None:
    """A backup cannot read the volumes of a worker node, so here both replicas run on the manager."""
    with OverlayNetwork(SwarmCluster.find(os.environ["TEST_SWARM"])) as anchor:
        installation = install_release(release, root)
        options = (f"--volume={anchor.name}-data:/data", "--placement=node.role==manager", "--stop-timeout=1")
        lb = SwarmLoadBalancer(anchor, *options, replicas=2)
        variables = (f"{name}={value}" for name, value in installation.env.items())
        lb.wrap("env", "-u", LOG_SOCKET_VARIABLE, *variables)
        folder, values = FROZEN / "swarm-backups" / release, list_values(anchor)

        with lb:
            assert lb.call("POST", "/lb/deploy", {"env": {"MARK": "deployed"}, "bake": 0}).status == 202
            _run_in_replica(lb, min(observe(lb)), "printf row >/data/rows")
            expected = {"started": observe(lb)}

            lb.run_in_network(lambda: installation.run("backup", f"{root}/backup.tar", "--url", url_of(lb)))
            freeze_backup(root / "backup.tar", folder, values)

            assert lb.call("DELETE", "/lb/deploy").status == 202
            expected["rolled_back"] = observe(lb)
        write_document(folder / "expected.json", expected, values)


def _freeze_objects(anchor: OverlayNetwork) -> dict[str, Any]:
    engines = anchor.engines

    configs = {}
    for details in json.loads(
        engines.docker("config", "inspect", *engines.docker("config", "ls", "-q").split())
    ):
        name, labels = details["Spec"]["Name"], details["Spec"]["Labels"]
        text = b64decode(details["Spec"]["Data"]).decode()

        # A leader lock names a process of the machine.
        if anchor.name not in json.dumps(labels) or "loadbalancer.fleet" in labels:
            continue
        content = (
            {"document": json.loads(decode_text(text))}
            if "loadbalancer.document" in labels
            else {"text": text}
        )
        configs[name] = {"labels": labels, **content}

    services = json.loads(engines.docker("service", "inspect", *engines.services(anchor.name)))
    return {
        "configs": configs,
        "node_labels": {
            node: {name: value for name, value in engines.node_labels(node).items() if anchor.name in name}
            for node in engines.nodes
        },
        "services": [service["Spec"] for service in services],
    }


def thaw_objects(anchor: OverlayNetwork, objects: Mapping[str, Any]) -> None:
    """Create the frozen objects, and wait until the tasks of their services run."""
    engines = anchor.engines
    for node in engines.nodes:
        engines.docker("tag", IMAGE, FROZEN_IMAGE, node=node)

    for name, config in objects["configs"].items():
        text = encode_text(json.dumps(config["document"])) if "document" in config else config["text"]
        labels = (f"--label={label}={value}" for label, value in config["labels"].items())
        engines.docker("config", "create", *labels, name, "-", stdin=text)

    for node, labels in objects["node_labels"].items():
        for label, value in labels.items():
            engines.update_node(f"--label-add={label}={value}", node)

    for node, rows in objects["rows"].items():
        options = ("--rm", "--network=none", f"--volume={anchor.name}:/data")
        engines.docker("run", *options, IMAGE, "sh", "-c", f"printf '{rows}' >/data/rows", node=node)

    # Another test may have the plain name. The load balancer then adds this prefix too.
    for spec in objects["services"]:
        name = spec["Name"].removeprefix(f"{anchor.name}-")
        _create_service(engines, spec | {"Name": f"{anchor.name}-{name}"})

    def are_running() -> bool:
        listing = engines.docker("service", "ls", f"--filter=label=loadbalancer.fleet={anchor.name}")
        return listing.count(" 1/1 ") == len(objects["services"])

    eventually(are_running, "the tasks run", WAIT_TIMEOUT_SECONDS)


def _create_service(engines: SwarmCluster, spec: Mapping[str, Any]) -> None:
    """The `docker` command cannot create a service from its spec."""
    connection = http.client.HTTPConnection("docker")
    with socket.socket(socket.AF_UNIX) as connection.sock:
        connection.sock.connect(engines.nodes[engines.manager].removeprefix("unix://"))
        connection.request("POST", "/services/create", json.dumps(spec), {"Content-Type": "application/json"})
        response = connection.getresponse()
        assert response.status == 201, response.read()
