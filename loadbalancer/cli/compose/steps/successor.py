"""Creates a load balancer's container beside the container that it is going to replace.

Compose cannot do that: it removes the old container before it starts the new one. So Compose creates the load
balancer as another service, and this module clones that container with the identity of the web service.

Scaling the service to two containers would also keep the old one, but would change the container's name each
time.
"""

import json
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO, Any, cast

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.containers.config import get_labels
from loadbalancer.cli.client.containers import PENDING_SUFFIX
from loadbalancer.cli.compose.reading.definitions import TEMPLATE_SUFFIX
from loadbalancer.cli.compose.reading.model import Model, get_container_name
from loadbalancer.cli.compose.reading.observed import get_name, get_service
from loadbalancer.cli.compose.reading.project import ComposeProject, Container
from loadbalancer.cli.errors import CommandError
from loadbalancer.config.container_template import ContainerTemplate


def create_successor(
    project: ComposeProject,
    model: Model,
    service: str,
    replaced: Sequence[Container],
    labels: Mapping[str, str],
    variables: Mapping[str, str],
) -> None:
    """Create the stopped container of `service`, under its final name followed by `PENDING_SUFFIX`.

    Args:
        model: The project with the load balancer as `service`.
        replaced: The containers that it replaces, starting with that of the web service.
        labels: Further labels for the container.
        variables: Further environment variables.
    """
    name = get_container_name(model, service)
    definition = {**model["services"][service], "container_name": name}

    # Otherwise the template takes the final name, which proves that the name is free.
    if name in map(get_name, replaced):
        del definition["container_name"]
    (original,) = project.create_templates(
        {**model, "services": {**model["services"], service + TEMPLATE_SUFFIX: definition}},
        [service + TEMPLATE_SUFFIX],
    )

    template = ContainerTemplate.model_validate(original)
    request = template.build_request()
    request["Image"] = template.image
    request["Env"] = [*(request.get("Env") or ()), *map("=".join, variables.items())]
    request["Labels"] = {
        **get_labels(original),
        **labels,
        compose_labels.LABEL_SERVICE: service,
        # A load balancer that sees this label leaves its replicas running when it stops.
        compose_labels.LABEL_REPLACE: replaced[0]["Id"],
    }

    endpoints = request["NetworkingConfig"]["EndpointsConfig"]
    temporary = {get_name(original), get_service(original), original["Id"][:12]}
    for network, endpoint in endpoints.items():
        aliases = original["NetworkSettings"]["Networks"][network].get("Aliases") or ()
        endpoint["Aliases"] = [name, service, *(alias for alias in aliases if alias not in temporary)]

    # Before Engine 25, a container can be created with only one network.
    first, *further = template.networks
    request["HostConfig"]["NetworkMode"] = first
    request["NetworkingConfig"] = {"EndpointsConfig": {first: endpoints[first]}}

    pending = name + PENDING_SUFFIX
    _post(f"/containers/create?name={pending}", request)
    for network in further:
        _post(f"/networks/{network}/connect", {"Container": pending, "EndpointConfig": endpoints[network]})


def _post(path: str, body: Mapping[str, Any]) -> None:
    """Call the Engine API through the `docker` CLI, which knows the user's context, SSH and certificates."""
    content = json.dumps(body)
    # With HTTP/1.0, the response is not chunked, and ends with the connection.
    head = f"POST {path} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {len(content)}\r\n\r\n"

    # The CLI may log a harmless error when the engine closes the connection first.
    argv = ["docker", "system", "dial-stdio"]
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0
    ) as process:
        # The input stays open, because its end would cancel the request.
        with suppress(BrokenPipeError):
            cast("IO[bytes]", process.stdin).write((head + content).encode())
        response = cast("IO[bytes]", process.stdout).read().decode(errors="replace")

    if not response.partition(" ")[2].startswith("2"):
        reason = response.partition("\r\n\r\n")[2].strip() or "it did not respond"
        raise CommandError(
            f"the engine cannot create the load balancer's container: {reason}", code=ErrorCode.DOCKER_ERROR
        )
