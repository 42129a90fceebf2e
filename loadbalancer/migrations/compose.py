"""Reads what the `up` of earlier releases has left in a Compose project. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from loadbalancer.migrations.formats import Json

_RELEASE_LABEL = "loadbalancer.compose.release"


def migrate_choices(choices: object, variable_files: Sequence[str]) -> Json:
    """Return the stored choices of a project in their current shape. Raises `ValueError` if it is malformed.

    Release 1.1.0 stored only the files of `--file`, and applied the choices whatever `COMPOSE_FILE` said.

    Args:
        variable_files: The files that this variable names now.
    """
    if not isinstance(choices, dict) or not isinstance(options := choices.get("options", {}), dict):
        raise ValueError("it is not a JSON object")

    if choices.get("selected_files") is not None:
        return choices
    return choices | {"selected_files": options.get("files") or list(variable_files)}


def migrate_load_balancer_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels of a load balancer's container. Release 1.1.0 did not name itself in them."""
    return {_RELEASE_LABEL: "1.1.0", **labels}


def lacks_compose_services(worker_services: Iterable[object | None]) -> bool:
    """Return whether release 1.1.0 has deployed a version, given the Compose service of each of its workers.
    The workers of that release are not containers of their Compose services.
    """
    return any(service is None for service in worker_services)


def find_former_hostname(hostname: str, load_balancer: Mapping[str, Any], replica: Mapping[str, Any]) -> str:
    """Return the name that a replica has in place of its service's `hostname`, or "". Releases up to 1.2.0
    gave that key only to the load balancer.

    Args:
        load_balancer, replica: The inspect data of their containers.
    """
    former: str = replica["Config"]["Hostname"]
    return former if load_balancer["Config"]["Hostname"] == hostname != former else ""
