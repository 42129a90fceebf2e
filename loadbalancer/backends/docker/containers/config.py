"""Builds the configuration of a replica's container, and parses the labels of existing containers. No I/O."""

import shlex
from collections.abc import Iterable

from loadbalancer import __version__
from loadbalancer.backends.docker.containers.template_config import clone_endpoint, clone_template
from loadbalancer.backends.docker.containers.ulimits import build_ulimits
from loadbalancer.backends.docker.engine_types import (
    ContainerConfig,
    ContainerDetails,
    ContainerRequest,
    Endpoint,
    HostConfig,
)
from loadbalancer.backends.docker.network import ReplicaNetwork
from loadbalancer.backends.replica_env import build_replica_env, expand_variables
from loadbalancer.config.container_template import ContainerTemplate
from loadbalancer.config.service_spec import WEB, ServiceSpec, ServiceVersion, format_worker_prefix
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.shared_secret import TOKEN_ENV_VAR, FleetToken
from loadbalancer.fleet.rules.names import lowest_free_number
from loadbalancer.migrations.containers import infer_spec

LABEL_FLEET = "loadbalancer.fleet"
LABEL_HOSTNAME = "loadbalancer.hostname"
LABEL_NUMBER = "loadbalancer.number"
LABEL_PROCESS = "loadbalancer.process"
"""The label with a worker's process type. Web replicas do not have it."""
LABEL_IMAGE = "loadbalancer.image"
"""The label with the image name. It is needed because the container is created from the image ID."""
LABEL_VERSION = "loadbalancer.version"
"""The label with the number of the service version."""
LABEL_SPEC = "loadbalancer.spec"
"""The label with the replica's `ServiceVersion` as JSON. See `config.service_spec`."""
LABEL_RELEASE = "loadbalancer.release"
LABEL_JOB = "loadbalancer.job"
"""The label with `Instance.job_label`. Only a job that can be adopted has it."""

INIT_PROGRAMS = ("/init", "/sbin/init", "/usr/sbin/init", "/lib/systemd/systemd", "/usr/lib/systemd/systemd")
"""Programs that refuse to run unless they are PID 1. `/init` is the entry point of s6-overlay."""


def build_container_config(
    identity: ReplicaIdentity,
    version: ServiceVersion,
    fleet: str,
    network: ReplicaNetwork,
    token: FleetToken | None,
    service_name: str = "",
    image_config: ContainerConfig | None = None,
) -> ContainerRequest:
    """Return the Engine API request body that creates a replica's container. The caller adds the `Binds`
    that `volumes.compose_names` and `volumes.anonymous` resolve.

    Args:
        network: The network on which the load balancer reaches the replica.
        token: The secret that replicas share, or None if the replicas do not communicate with each other.
        service_name: The name of the replica's service, or an empty string for the unnamed one.
        image_config: The container defaults of the image, if they are known.
    """
    service = version.spec
    replica_env = build_replica_env(identity, version, service.port, token)
    if service.container_template is None:
        config = _build_from_options(identity, service, replica_env, image_config or {})
    else:
        config = _build_from_template(
            identity, service, service.container_template, replica_env, image_config or {}
        )
    config["Image"] = version.image_id or service.image
    config["Labels"].update(build_labels(identity, version, fleet))
    config["HostConfig"]["NetworkMode"] = network.name
    endpoint = build_endpoint(identity, service, service_name, network.name) if network.has_dns else {}
    config["NetworkingConfig"] = {"EndpointsConfig": {network.name: endpoint}}
    if service.command:
        config["Cmd"] = build_command(service, replica_env)
    return config


def _build_from_template(
    identity: ReplicaIdentity,
    service: ServiceSpec,
    template: ContainerTemplate,
    replica_env: dict[str, str],
    image_config: ContainerConfig,
) -> ContainerRequest:
    worker = service.get_process(identity.process)
    is_own = worker is not None and worker.container_template is not None
    config = clone_template(template, identity, image_config, is_own=is_own)
    # The program was not written for variables such as PORT or SERVER_ID, and may give them another meaning.
    added = dict(service.env)
    if TOKEN_ENV_VAR in replica_env:
        added[TOKEN_ENV_VAR] = replica_env[TOKEN_ENV_VAR]
    kept = [entry for entry in config["Env"] if entry.partition("=")[0] not in added]
    config["Env"] = [*kept, *(f"{name}={value}" for name, value in added.items())]
    if identity.is_job and config["HostConfig"].get("Init") is None:  # As PID 1, it would ignore SIGTERM.
        config["HostConfig"]["Init"] = needs_init(service, config)
    return config


def _build_from_options(
    identity: ReplicaIdentity,
    service: ServiceSpec,
    replica_env: dict[str, str],
    image_config: ContainerConfig,
) -> ContainerRequest:
    config: ContainerRequest = {
        "Hostname": identity.hostname,
        "User": service.user,
        "Env": [f"{name}={value}" for name, value in {**dict(service.env), **replica_env}.items()],
        "Labels": dict(service.labels),
        "HostConfig": _build_host_config(service),
    }
    if anonymous_volumes := [volume for volume in service.volumes if ":" not in volume]:
        config["Volumes"] = {target: {} for target in anonymous_volumes}
    if identity.is_worker:  # The image's health check is that of the web process.
        config["Healthcheck"] = {"Test": ["NONE"]}
    if service.entrypoint is not None:
        config["Entrypoint"] = build_entrypoint(service.entrypoint, replica_env)
    if service.stop_signal and not identity.is_job:
        config["StopSignal"] = service.stop_signal
    config["HostConfig"]["Init"] = needs_init(service, image_config)
    return config


def build_endpoint(
    identity: ReplicaIdentity, service: ServiceSpec, service_name: str, network: str
) -> Endpoint:
    """Return the settings with which a container joins a network that resolves names."""
    endpoint = clone_endpoint(service.container_template, network)
    endpoint["Aliases"] = build_aliases(identity, service, service_name)
    if service.compose_service is not None:
        endpoint["Aliases"] += [alias for name, alias in service.compose_service.aliases if name == network]
    return endpoint


def build_aliases(identity: ReplicaIdentity, service: ServiceSpec, service_name: str) -> list[str]:
    """Return the names under which other containers reach an instance.

    The service's name resolves to its web replicas, or to its workers if it has no web process, as a database
    does. `SERVICE-TYPE` resolves to the workers of one type. With a container template, those names belong
    to Compose's services.
    """
    aliases = [identity.hostname]
    if service.container_template is not None:
        return aliases
    if service_name and identity.is_worker:
        aliases.append(format_worker_prefix(service_name, identity.process))
    if service_name and not identity.is_job and not (identity.is_worker and service.has_web):
        aliases.append(service_name)
    return aliases


def build_labels(identity: ReplicaIdentity, version: ServiceVersion, fleet: str) -> dict[str, str]:
    """Return the Docker labels by which a restarted load balancer recognizes and adopts a replica."""
    if identity.is_job:  # Its arguments may be secrets, and other tools copy labels into logs and metrics.
        version = version.model_copy(update={"spec": version.spec.model_copy(update={"command": ""})})
    return {
        LABEL_FLEET: fleet,
        LABEL_HOSTNAME: identity.hostname,
        LABEL_NUMBER: str(identity.number),
        LABEL_IMAGE: version.spec.image,
        LABEL_VERSION: str(version.number),
        LABEL_SPEC: version.to_label(),
        LABEL_RELEASE: __version__,
        **({LABEL_PROCESS: identity.process} if identity.is_worker else {}),
    }


def build_command(service: ServiceSpec, replica_env: dict[str, str]) -> list[str]:
    """Return a replica's command as an argument list. An empty list selects the image's default command."""
    return [expand_variables(word, replica_env) for word in shlex.split(service.command)]


def build_entrypoint(entrypoint: str, replica_env: dict[str, str]) -> list[str]:
    """Return an entry point as an argument list. To the engine, one empty word means none."""
    return [expand_variables(word, replica_env) for word in shlex.split(entrypoint)] or [""]


def needs_init(service: ServiceSpec, image_config: ContainerConfig) -> bool:
    """Return whether a container gets Docker's init process. Without one, the program is PID 1, and ignores
    SIGTERM unless it has a handler.
    """
    if service.init is not None:
        return service.init
    command = shlex.split(service.command)
    if service.entrypoint is None:
        argv = image_config.get("Entrypoint") or command or image_config.get("Cmd")
    else:
        argv = shlex.split(service.entrypoint) or command
    return not argv or argv[0] not in INIT_PROGRAMS


def build_health_command(identity: ReplicaIdentity, version: ServiceVersion) -> list[str]:
    """Return a worker's health command as an argument list, which is empty if it has none."""
    worker = version.spec.get_process(identity.process)
    if worker is None:
        return []

    replica_env = build_replica_env(identity, version, 0, None)
    return [expand_variables(word, replica_env) for word in shlex.split(worker.health_command)]


def _build_host_config(service: ServiceSpec) -> HostConfig:
    config: HostConfig = {
        "Tmpfs": {path: options for path, _, options in (mount.partition(":") for mount in service.tmpfs)},
        "ReadonlyRootfs": service.read_only,
        "Memory": service.memory,
        "NanoCpus": round(service.cpus * 1_000_000_000),
    }
    if service.pids_limit:
        config["PidsLimit"] = service.pids_limit
    if service.ulimit:
        config["Ulimits"] = build_ulimits(service.ulimit)
    return config


def parse_replica_identity(labels: dict[str, str]) -> ReplicaIdentity | None:
    """Return a replica's hostname and number from Docker labels, or None if either is missing or invalid."""
    hostname, number = labels.get(LABEL_HOSTNAME, ""), labels.get(LABEL_NUMBER, "")
    if not (hostname and number.isascii() and number.isdigit() and int(number) >= 1):
        return None
    return ReplicaIdentity(hostname, int(number), labels.get(LABEL_PROCESS, WEB))


def instance_from_labels(host: str, id: str, labels: dict[str, str]) -> Instance | None:
    """Build an `Instance` from Docker labels, which do not include the values of environment variables.
    Return None if the labels do not describe a web replica, or if `host` is empty.
    """
    identity, version = (
        parse_replica_identity(labels),
        ServiceVersion.from_label(labels.get(LABEL_SPEC, ""), {}),
    )
    if identity is None or identity.is_worker or version is None or not host:
        return None
    return Instance(identity, version, id=id, host=host, port=version.spec.port)


def get_labels(details: ContainerDetails) -> dict[str, str]:
    """Return the labels from a container's inspect data."""
    return details["Config"]["Labels"] or {}


def read_versions(containers: Iterable[ContainerDetails]) -> dict[str, ServiceVersion]:
    """Return a mapping from container ID to service version, given the containers' inspect data.

    A container without a readable `LABEL_SPEC` belongs to a known version with the same image ID, if there is
    one. Otherwise a version with the lowest unused number is created for its image, starting with the oldest
    container.
    """
    versions: dict[str, ServiceVersion] = {}
    by_image: dict[str, ServiceVersion] = {}
    unlabeled = []
    for details in sorted(containers, key=lambda details: details["Created"]):
        label = get_labels(details).get(LABEL_SPEC)
        version = ServiceVersion.from_label(label, get_container_env(details)) if label else None
        if version is None:
            unlabeled.append(details)
            continue
        version = version.model_copy(update={"image_id": details["Image"]})
        versions[details["Id"]] = version
        by_image.setdefault(details["Image"], version)

    for details in unlabeled:
        image_id = details["Image"]
        if image_id not in by_image:
            number = lowest_free_number({version.number for version in by_image.values()})
            spec = ServiceSpec(**infer_spec(details["Config"]["Image"], get_container_env(details)))
            by_image[image_id] = ServiceVersion(number=number, spec=spec, image_id=image_id)
        versions[details["Id"]] = by_image[image_id]

    return versions


def get_container_env(details: ContainerDetails) -> dict[str, str]:
    """Return the environment from a container's inspect data."""
    return parse_env(details["Config"]["Env"])


def parse_env(environment: Iterable[str] | None) -> dict[str, str]:
    """Convert Docker's list of `NAME=VALUE` environment variables into a dict."""
    return {name: value for name, _, value in (pair.partition("=") for pair in environment or ())}
