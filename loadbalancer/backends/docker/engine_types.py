"""The JSON objects of the Docker Engine API, with the fields that the load balancer reads or sets.

The types exist for the type checker, and nothing validates a reply against them. An object thus keeps its
other fields, which matters when a container is cloned. The engine is written in Go, and often reports an
empty list or mapping as null.
"""

from collections.abc import Mapping
from typing import NotRequired, TypedDict

# The configuration of a container. A request may leave out any field, and so may an image.


class Ulimit(TypedDict):
    """One resource limit. -1 means unlimited."""

    Name: str
    Soft: int
    Hard: int


class LogConfig(TypedDict, total=False):
    """A logging driver and its options. An empty `Type` selects the engine's default driver."""

    Type: str
    Config: dict[str, str] | None


class MountRequest(TypedDict):
    """A mount in the form of `docker run --mount`. An anonymous volume has no `Source`."""

    Type: str
    Source: NotRequired[str]
    Target: str


class PortBinding(TypedDict):
    """An address of the host at which a container's port is published."""

    HostIp: str
    HostPort: str


class RestartPolicy(TypedDict, total=False):
    """When the engine restarts a container."""

    Name: str


class HostConfig(TypedDict, total=False):
    """The settings of a container that depend on its host."""

    AutoRemove: bool
    Binds: list[str] | None
    ConsoleSize: list[int]
    Init: bool | None
    LogConfig: LogConfig
    Memory: int
    Mounts: list[MountRequest] | None
    NanoCpus: int
    NetworkMode: str
    PidsLimit: int | None
    PortBindings: dict[str, list[PortBinding] | None] | None
    PublishAllPorts: bool
    ReadonlyRootfs: bool
    RestartPolicy: RestartPolicy
    Tmpfs: dict[str, str] | None
    Ulimits: list[Ulimit] | None


class HealthcheckConfig(TypedDict, total=False):
    """The engine's own health check of a container. The times are in nanoseconds."""

    Test: list[str]
    Timeout: int
    StartPeriod: int
    Retries: int


class Endpoint(TypedDict, total=False):
    """A container's connection to one network."""

    Aliases: list[str]
    Gateway: str
    GlobalIPv6Address: str
    IPAddress: str
    NetworkID: str


class NetworkingConfig(TypedDict):
    """The networks that a new container joins, by name."""

    EndpointsConfig: dict[str, Endpoint]


class ContainerConfig(TypedDict, total=False):
    """The settings of a container that do not depend on its host. An image has defaults for them.

    In a reply, an empty `Env` or `Labels` may be null, so read them with `get_container_env` and
    `get_labels`.
    """

    Cmd: list[str] | None
    Entrypoint: list[str] | None
    Env: list[str]
    ExposedPorts: Mapping[str, object] | None
    Healthcheck: HealthcheckConfig
    Hostname: str
    Image: str
    Labels: dict[str, str]
    MacAddress: str
    OpenStdin: bool
    StdinOnce: bool
    StopSignal: str
    StopTimeout: int
    Tty: bool
    User: str
    Volumes: Mapping[str, object] | None
    WorkingDir: str


class ContainerRequest(ContainerConfig, total=False):
    """The body of the request that creates a container."""

    HostConfig: HostConfig
    NetworkingConfig: NetworkingConfig


# Existing containers


class HealthcheckResult(TypedDict):
    """One run of the engine's health check."""

    ExitCode: int
    Output: str


class HealthState(TypedDict, total=False):
    """The engine's verdict on a container, and the latest runs of its health check, oldest first."""

    Status: str
    FailingStreak: int
    Log: list[HealthcheckResult] | None


class ContainerState(TypedDict):
    """Whether a container runs. `Running` is also true while it is paused or restarting."""

    Status: str
    Running: bool
    Paused: bool
    Restarting: bool
    OOMKilled: bool
    ExitCode: int
    StartedAt: str
    FinishedAt: str
    Health: NotRequired[HealthState | None]


class MountPoint(TypedDict):
    """A mount of an existing container. Only a volume has a `Name`."""

    Type: str
    Name: NotRequired[str]
    Destination: str
    RW: NotRequired[bool]


class NetworkSettings(TypedDict):
    """A container's networks by name, and its ports by keys such as `80/tcp`."""

    Networks: dict[str, Endpoint]
    Ports: NotRequired[dict[str, list[PortBinding] | None] | None]


class ContainerDetails(TypedDict):
    """The inspect data of a container. `Name` starts with a slash, and `Image` is an ID."""

    Id: str
    Name: str
    Created: str
    Image: str
    State: ContainerState
    Config: ContainerConfig
    HostConfig: HostConfig
    Mounts: list[MountPoint]
    NetworkSettings: NetworkSettings


class ContainerSummary(TypedDict):
    """An entry in the list of containers. `Created` is a Unix time."""

    Id: str
    Names: list[str]
    Created: int
    ImageID: str
    State: str
    Labels: dict[str, str]
    HostConfig: HostConfig
    NetworkSettings: NetworkSettings


class MemoryStats(TypedDict, total=False):
    """A container's memory in bytes. The keys of `stats` depend on the version of cgroups."""

    usage: int
    stats: dict[str, int]


class CpuUsage(TypedDict, total=False):
    """A container's CPU time in nanoseconds."""

    total_usage: int


class CpuStats(TypedDict, total=False):
    """The CPU counters of a container."""

    cpu_usage: CpuUsage


class ContainerStats(TypedDict, total=False):
    """One sample of `docker stats`."""

    memory_stats: MemoryStats
    cpu_stats: CpuStats


class FileChange(TypedDict):
    """One line of `docker diff`."""

    Path: str
    Kind: int


class PathStatus(TypedDict):
    """A file in a container. `mode` has the bits of Go's `FileMode`, which are not those of POSIX."""

    mode: int
    mtime: str
    linkTarget: NotRequired[str]


class EventActor(TypedDict):
    """The object that an event concerns. The attributes of a container include its labels."""

    ID: str
    Attributes: NotRequired[dict[str, str] | None]


class EngineEvent(TypedDict):
    """One line of `docker events`."""

    Type: str
    Action: str
    Actor: EventActor
    timeNano: NotRequired[int]


# Images


class ImageSummary(TypedDict, total=False):
    """An entry in the list of images."""

    Id: str
    RepoTags: list[str] | None
    RepoDigests: list[str] | None
    Size: int


class RootFilesystem(TypedDict, total=False):
    """The digests of an image's layers, lowest first."""

    Layers: list[str] | None


class ImageDetails(ImageSummary, total=False):
    """The inspect data of an image."""

    Created: str
    Os: str
    Architecture: str
    Config: ContainerConfig
    RootFS: RootFilesystem


class PullError(TypedDict, total=False):
    """Why a pull has failed."""

    message: str


class PullProgress(TypedDict, total=False):
    """One message of `docker pull`. If it concerns a layer, `id` names that."""

    id: str
    status: str
    progressDetail: dict[str, int]
    error: str
    errorDetail: PullError


class RegistryPlatform(TypedDict):
    """A platform for which a registry has an image."""

    os: str
    architecture: str


class DistributionDetails(TypedDict, total=False):
    """What a registry says about an image."""

    Platforms: list[RegistryPlatform] | None


# Volumes and networks


class VolumeRequest(TypedDict):
    """The body of the request that creates a volume."""

    Name: str
    Labels: dict[str, str]


class VolumeDetails(VolumeRequest):
    """The inspect data of a volume, or an entry in the list of volumes."""

    CreatedAt: NotRequired[str]


class NetworkDetails(TypedDict):
    """The inspect data of a network, or an entry in the list of networks."""

    Id: str
    Name: str
    Driver: str
    Scope: str
    Attachable: bool
    Ingress: bool
    Labels: dict[str, str] | None


# Swarm objects


class ObjectVersion(TypedDict):
    """A number that grows with each change of a Swarm object."""

    Index: int


class ObjectSpec(TypedDict, total=False):
    """What the specs of all Swarm objects have in common."""

    Labels: dict[str, str] | None


class SwarmObject(TypedDict):
    """A service, a node or a config."""

    Version: ObjectVersion
    Spec: ObjectSpec
