"""Builds the configuration of a replica's Swarm service and parses its labels. No I/O."""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers.config import (
    LABEL_SPEC,
    build_aliases,
    build_command,
    build_entrypoint,
    build_health_command,
    needs_init,
    parse_env,
    parse_replica_identity,
)
from loadbalancer.backends.docker.containers.log_limits import build_log_options
from loadbalancer.backends.docker.containers.ulimits import build_ulimits
from loadbalancer.backends.docker.engine_types import ContainerConfig
from loadbalancer.backends.replica_env import build_replica_env
from loadbalancer.backends.swarm.placement import get_constraints
from loadbalancer.backends.swarm.volume_records import LocalMounts
from loadbalancer.config.service_spec import HEALTH_COMMAND_RETRIES, ServiceSpec, ServiceVersion
from loadbalancer.config.values.validators import parse_size
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.shared_secret import FleetToken

LABEL_SEQUENCE = "loadbalancer.turn"
"""The label with a Swarm service's sequence number, from 1. A replica may have several services during a
replacement, and the one with the highest number receives the requests. A new service gets its number when it
takes over.
"""

LABEL_STACK = "com.docker.stack.namespace"
"""The label by which `docker stack rm` finds the objects of a stack."""

_OWN_VOLUME = re.compile(r"loadbalancer-[0-9a-f]{8}-")
_OCTAL = re.compile(r"[0-7]{1,4}")

_TEMPLATE_START = "{{"
_ESCAPED_TEMPLATE_START = '{{"{{"}}'

NANOSECONDS_PER_SECOND = 1_000_000_000

MIN_HEALTHCHECK_NANOSECONDS = 1_000_000
"""The shortest interval and timeout that the engine accepts."""

PROPAGATION_MODES = {"private", "rprivate", "shared", "rshared", "slave", "rslave"}
IGNORED_VOLUME_OPTIONS = {"rw", "copy", "cached", "delegated", "consistent"}
"""Volume options that have no effect on Linux."""


@dataclass(eq=False, slots=True)
class SwarmService:
    """The Swarm service that runs one instance of a replica, as its only task.

    Args:
        node_id: The task's node, or an empty string while Swarm is choosing one.
        force_update: The service's `ForceUpdate` counter, which identifies its current task.
        task_id: The task ID, or an empty string until the task's container exists.
        sequence: The value of `LABEL_SEQUENCE`, or 0 while this service is waiting to replace the replica's
            previous one.
        local_mounts: The task's mounts whose data only its node has.
    """

    id: str
    identity: ReplicaIdentity
    node_id: str = ""
    force_update: int = 0
    task_id: str = ""
    sequence: int = 0
    local_mounts: LocalMounts = field(default_factory=dict)


ObjectReferences = list[dict[str, Any]]
"""References to secrets or configs, in the Engine API's format."""


def build_service_config(
    identity: ReplicaIdentity,
    version: ServiceVersion,
    *,
    image: str,
    labels: dict[str, str],
    networks: list[str],
    objects: dict[str, ObjectReferences],
    grace: float,
    token: FleetToken | None,
    service_name: str = "",
    mounts: list[dict[str, Any]] | None = None,
    image_config: ContainerConfig | None = None,
) -> dict[str, Any]:
    """Return the Engine API request body that creates a replica's Swarm service. The caller adds the name.

    Args:
        image: An image reference that is valid on every node.
        networks: The network IDs.
        objects: The `Secrets` and `Configs` fields of the container spec.
        grace: Seconds between SIGTERM and SIGKILL.
        token: The secret that replicas share, or None if the replicas do not communicate with each other.
        service_name: The name of the replica's service, or an empty string for the unnamed one.
        mounts: Replaces the result of `build_mounts`.
        image_config: The container defaults of the image, if this node has it.
    """
    service = version.spec
    aliases = build_aliases(identity, service, service_name)
    replica_env = build_replica_env(identity, version, service.port, token)
    env = {**dict(service.env), **replica_env}
    container: dict[str, Any] = {
        "Image": image,
        "Hostname": identity.hostname,
        "User": service.user,
        "Env": [f"{name}={_escape_template(value)}" for name, value in env.items()],
        "Labels": dict(service.labels),
        "Init": needs_init(service, image_config or {}),
        "Mounts": [_escape_mount(mount) for mount in mounts or build_mounts(service)],
        "ReadOnly": service.read_only,
        "StopGracePeriod": round(grace * NANOSECONDS_PER_SECOND),
        **objects,
    }

    if identity.is_job:  # Swarm would kill it for failing the server's health check.
        container["Healthcheck"] = {"Test": ["NONE"]}
    if identity.is_worker:
        container["Healthcheck"] = _build_worker_healthcheck(identity, version)

    if service.command:
        container["Args"] = build_command(service, replica_env)
    if service.entrypoint is not None:
        container["Command"] = build_entrypoint(service.entrypoint, replica_env)
    if service.stop_signal and not identity.is_job:
        container["StopSignal"] = service.stop_signal
    if service.ulimit:
        container["Ulimits"] = build_ulimits(service.ulimit)

    # An empty name selects the node's default driver.
    log_driver = {"Name": "", "Options": build_log_options(dict(service.log_options), {})}
    limits = {"MemoryBytes": service.memory, "NanoCPUs": round(service.cpus * NANOSECONDS_PER_SECOND)}
    if service.pids_limit:
        limits["Pids"] = service.pids_limit

    return {
        "Labels": labels,
        "TaskTemplate": {
            "ContainerSpec": container,
            "Resources": {"Limits": limits},
            **({"LogDriver": log_driver} if log_driver["Options"] else {}),
            # The load balancer replaces an exited task itself, as it does any other replica.
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": get_constraints(service.placement)},
            "Networks": [{"Target": network, "Aliases": aliases} for network in networks],
        },
        "Mode": {"Replicated": {"Replicas": 1}},
        # A virtual IP would hide a change of the task behind it from the heartbeats.
        "EndpointSpec": {"Mode": "dnsrr"},
    }


def _escape_template(text: str) -> str:
    """Return the Go template that yields `text`. Swarm expands the values of variables and the paths of
    mounts as templates, and quotes an invalid one in its error.
    """
    return text.replace(_TEMPLATE_START, _ESCAPED_TEMPLATE_START)


def _unescape_template(template: str) -> str:
    return template.replace(_ESCAPED_TEMPLATE_START, _TEMPLATE_START)


def _escape_mount(mount: dict[str, Any]) -> dict[str, Any]:
    return mount | {key: _escape_template(mount[key]) for key in ("Source", "Target") if key in mount}


def _build_worker_healthcheck(identity: ReplicaIdentity, version: ServiceVersion) -> dict[str, Any]:
    """Return the health check that replaces the image's in a worker. The worker's node runs the health
    command, because a manager cannot run commands on other nodes.
    """
    worker = version.spec.get_process(identity.process)
    if worker is None or not worker.health_command:
        return {"Test": ["NONE"]}
    return {
        "Test": ["CMD", *build_health_command(identity, version)],
        "Interval": max(round(worker.health_interval * NANOSECONDS_PER_SECOND), MIN_HEALTHCHECK_NANOSECONDS),
        "Timeout": max(round(worker.health_timeout * NANOSECONDS_PER_SECOND), MIN_HEALTHCHECK_NANOSECONDS),
        "Retries": HEALTH_COMMAND_RETRIES,
        # This period ends with the first success. The fleet enforces the start timeout itself.
        "StartPeriod": 86400 * NANOSECONDS_PER_SECOND,
    }


def get_service_env(service: dict[str, Any]) -> dict[str, str]:
    """Return the replica's environment from its service's inspect data."""
    templates = parse_env(service["Spec"]["TaskTemplate"]["ContainerSpec"].get("Env"))
    return {name: _unescape_template(template) for name, template in templates.items()}


def parse_replica_services(
    services: Iterable[dict[str, Any]],
) -> tuple[dict[SwarmService, ServiceVersion], list[str]]:
    """Separate a fleet's Swarm services into replicas and others, given their inspect data.

    Returns:
        A mapping from each replica's Swarm service to its version, with the services that are serving first,
        and a list of the IDs of the other services.
    """
    versions: dict[SwarmService, ServiceVersion] = {}
    non_replica_ids: list[str] = []
    for details in services:
        labels = details["Spec"].get("Labels") or {}
        identity = parse_replica_identity(labels)
        version = ServiceVersion.from_label(labels.get(LABEL_SPEC, ""), get_service_env(details))
        if identity is None or version is None:
            non_replica_ids.append(details["ID"])
        else:
            sequence = labels.get(LABEL_SEQUENCE, "")
            versions[
                SwarmService(details["ID"], identity, sequence=int(sequence) if sequence.isdecimal() else 0)
            ] = version
    newest = {
        service.identity: service.sequence
        for service in sorted(versions, key=lambda service: service.sequence)
    }

    def rank(service: SwarmService) -> int:
        """Return 0 for a Swarm service that is serving, 1 for one that is about to replace another, and 2 for
        one that has been replaced.
        """
        return 1 if not service.sequence else 0 if service.sequence == newest[service.identity] else 2

    return {service: versions[service] for service in sorted(versions, key=rank)}, non_replica_ids


def build_mounts(service: ServiceSpec) -> list[dict[str, Any]]:
    """Return a replica's volume, bind and tmpfs mounts in the Engine API's format.

    Raises:
        BackendError: A `docker run` mount option has no equivalent for services.
    """
    return [*map(_parse_volume, service.volumes), *map(_parse_tmpfs, service.tmpfs)]


def name_anonymous_volumes(
    service: ServiceSpec, targets: Iterable[str], replica: ReplicaIdentity, fleet: str
) -> ServiceSpec:
    """Return `service` with a named volume of the replica's own at each of `targets`. Swarm deletes an
    anonymous volume together with its task.
    """
    volumes = [volume for volume in service.volumes if ":" in volume]
    for target in targets:
        digest = hashlib.sha256(target.encode()).hexdigest()[:8]
        volumes.append(f"loadbalancer-{digest}-{replica.process}-{replica.number}.{fleet}:{target}")
    return service.model_copy(update={"volumes": tuple(volumes)})


def is_named_anonymous_volume(name: str) -> bool:
    """Return whether a volume has its name from `name_anonymous_volumes`."""
    return _OWN_VOLUME.match(name) is not None


def select_anonymous_volumes(names: Iterable[str], fleet: str) -> list[str]:
    """Return, sorted, those of the volumes that `name_anonymous_volumes` has named for a fleet's replicas."""
    return sorted(
        {name for name in filter(is_named_anonymous_volume, names) if name.partition(".")[2] == fleet}
    )


def get_mounts(template: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the mounts in a task's spec or a service's task template, as `build_mounts` gave them."""
    return [
        mount | {key: _unescape_template(mount[key]) for key in ("Source", "Target") if key in mount}
        for mount in template.get("ContainerSpec", {}).get("Mounts") or ()
    ]


def list_named_anonymous_volumes(task: dict[str, Any]) -> list[str]:
    """Return the mount points of the volumes that `name_anonymous_volumes` gave a task."""
    mounts = get_mounts(task.get("Spec", {}))
    return [mount["Target"] for mount in mounts if is_named_anonymous_volume(mount.get("Source", ""))]


def _parse_volume(text: str) -> dict[str, Any]:
    source, colon, rest = text.partition(":")
    if not colon:
        return {"Type": "volume", "Target": text}
    target, _, options = rest.partition(":")
    is_folder = source.startswith("/")
    mount: dict[str, Any] = {"Type": "bind" if is_folder else "volume", "Source": source, "Target": target}
    for option in filter(None, options.split(",")):
        if option == "ro":
            mount["ReadOnly"] = True
        elif option == "nocopy" and not is_folder:
            mount["VolumeOptions"] = {"NoCopy": True}
        elif option in PROPAGATION_MODES and is_folder:
            mount["BindOptions"] = {"Propagation": option}
        elif option not in IGNORED_VOLUME_OPTIONS:
            raise BackendError(
                f"--volume: Swarm services do not support the option '{option}' for {source}",
                code=ErrorCode.INVALID_VOLUME,
            )
    return mount


def _parse_tmpfs(text: str) -> dict[str, Any]:
    path, _, options = text.partition(":")
    values: dict[str, int] = {}
    for option in filter(None, options.split(",")):
        name, _, value = option.partition("=")
        if name == "size":
            try:
                values["SizeBytes"] = parse_size(value)
            except ValueError as error:
                raise BackendError(f"--tmpfs: the size {error}", code=ErrorCode.INVALID_VOLUME) from None
        elif name == "mode" and _OCTAL.fullmatch(value):
            values["Mode"] = int(value, 8)
        else:
            raise BackendError(
                "--tmpfs: Swarm services support only options of the form size=64m and mode=1777, not "
                f"'{option}'",
                code=ErrorCode.INVALID_VOLUME,
            )
    return {"Type": "tmpfs", "Target": path, "TmpfsOptions": values}
