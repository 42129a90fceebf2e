"""Builds the configuration of a container from a `ContainerTemplate`. No I/O.

The clone differs from the original only where two of them could not run side by side, or where the load
balancer does the job instead of the engine.
"""

from collections.abc import Iterable, Mapping
from posixpath import normpath
from typing import cast

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.engine_types import ContainerConfig, ContainerRequest, Endpoint, HostConfig
from loadbalancer.config.container_template import COMPOSE_LABEL_PREFIX, ComposeService, ContainerTemplate
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity

_ONE_OFF_NUMBER_OFFSET = 1000
"""`docker compose port` asks the container with the lowest number, which must be the load balancer."""


def clone_template(
    template: ContainerTemplate,
    identity: ReplicaIdentity,
    image_config: ContainerConfig,
    *,
    is_own: bool,
) -> ContainerRequest:
    """Return the request that creates a container like the template's original, without its network.

    Args:
        image_config: The container defaults of the image.
        is_own: Whether a worker's process type has this template for itself, and not from the web process.

    Raises:
        BackendError: Only the part of the template that a container's label holds is known.
    """
    if not template.body:
        raise BackendError(
            f"cannot start {identity.hostname}: its container template is missing from the saved state; "
            "run `up` again",
            code=ErrorCode.STATE_CORRUPTED,
        )
    config = cast(ContainerRequest, template.build_request())
    host = config["HostConfig"]
    host["AutoRemove"] = False
    # The load balancer restarts a replica, but a worker of Compose remains when Compose replaces it.
    if template.compose_service is None:
        host["RestartPolicy"] = {"Name": "no"}
    if not is_own:  # The load balancer has the web service's address.
        host.update({"PortBindings": {}, "PublishAllPorts": False})
        config.pop("MacAddress", None)

    # A program may keep its data under its hostname, as RabbitMQ does, so one that the service sets stays.
    config.setdefault("Hostname", identity.hostname)
    # The engine adds the labels of the image, which name the service if Compose has built it. Traefik would
    # then pool the clones with the load balancer. A label cannot be removed, but an empty one is ignored.
    inherited = image_config.get("Labels") or ()
    config["Labels"].update({name: "" for name in inherited if name.startswith(COMPOSE_LABEL_PREFIX)})
    if not config.get("Entrypoint") and image_config.get("Entrypoint"):
        config["Entrypoint"] = []  # With null, the engine would restore what the original has removed.
    has_own_check = is_own and config.get("Healthcheck") != image_config.get("Healthcheck")
    if config.get("Healthcheck") and (identity.is_job or (identity.is_worker and not has_own_check)):
        config["Healthcheck"] = {"Test": ["NONE"]}  # The check is that of the web process.
    if identity.is_job:  # It runs another program.
        config.update({"Tty": False, "OpenStdin": False, "StopSignal": "SIGTERM"})
    return config


def build_compose_labels(
    own_labels: Mapping[str, str], number: int, service: ComposeService | None
) -> dict[str, str]:
    """Return the labels that make a replica part of the load balancer's Compose project, if it has one.

    A worker is an ordinary container of its `service`. Compose would scale the web service down to one
    container, so any other replica is a one-off container, which `down --remove-orphans` still removes.
    """
    if compose_labels.LABEL_PROJECT not in own_labels:
        return {}
    shared = (compose_labels.LABEL_PROJECT, compose_labels.LABEL_SERVICE, f"{COMPOSE_LABEL_PREFIX}version")
    labels = {name: value for name, value in own_labels.items() if name.startswith(shared)}
    if service is None:
        return labels | {
            compose_labels.LABEL_ONE_OFF: "True",
            compose_labels.LABEL_CONTAINER_NUMBER: str(_ONE_OFF_NUMBER_OFFSET + number),
            compose_labels.LABEL_CONFIG_HASH: "",  # Compose ignores a container without this label.
            "traefik.enable": "false",  # Traefik would pool the replica with the load balancer.
        }
    return labels | {
        compose_labels.LABEL_SERVICE: service.name,
        compose_labels.LABEL_ONE_OFF: "False",
        compose_labels.LABEL_CONTAINER_NUMBER: str(number),
        compose_labels.LABEL_CONFIG_HASH: service.config_hash,
        compose_labels.LABEL_IMAGE: service.image_digest,
    }


def clone_endpoint(template: ContainerTemplate | None, network: str) -> Endpoint:
    """Return the template's settings for a network, such as its links and the priority of its gateway."""
    endpoints = template.build_request()["NetworkingConfig"]["EndpointsConfig"] if template else {}
    return cast(Endpoint, dict(endpoints.get(network, {})))


def add_binds(host_config: HostConfig, binds: Iterable[str]) -> None:
    """Add mounts in the form `SOURCE:TARGET` to a `HostConfig`. A template may already have an anonymous
    volume at the target, which then gets the source, because the engine rejects a duplicate.
    """
    anonymous = {
        normpath(mount["Target"]): mount
        for mount in host_config.get("Mounts") or ()
        if mount["Type"] == "volume" and not mount.get("Source")
    }
    for bind in binds:
        source, _, target = bind.partition(":")
        if target in anonymous:
            anonymous[target]["Source"] = source
        else:
            host_config["Binds"] = [*(host_config.get("Binds") or ()), bind]
