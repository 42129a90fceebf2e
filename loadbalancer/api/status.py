"""The responses about the state of the whole load balancer."""

from typing import Literal, NotRequired

from typing_extensions import TypedDict

from loadbalancer.api.commands import SuggestedCommand
from loadbalancer.api.jobs import CronJobView
from loadbalancer.api.problems import ProblemSchema
from loadbalancer.api.replicas import ProcessTypeState

Severity = Literal["bad", "warn", "good"]

ServedBy = Literal["replicas", "upstream", "static", "nothing"]

ServiceStatus = Literal[
    "serving", "asleep", "starting", "paused", "maintenance", "busy", "impaired", "stopped", "failing", "down"
]

CertificateStatus = Literal["valid", "ordering", "failing", "ending", "expired", "missing"]

CertificateSource = Literal["acme", "local", "file"]


class ServiceState(TypedDict):
    """A service and the state of its replicas."""

    service: str
    host: list[str]
    path: list[str]
    N: int
    up: int
    version: int
    image: str | None
    trouble: str | None
    project: str | None
    waiting: bool


class ProjectOrigin(TypedDict):
    """Where `up` ran. Every value but the names of the `file` and the `destination` is a hash."""

    file: str
    destination: NotRequired[str]
    checkout: str
    repository: list[str]
    commits: list[str]
    hosts: list[str]


class ServiceOwner(TypedDict):
    """The project of a running or removed service."""

    project: str
    origin: ProjectOrigin | None


class ServiceList(TypedDict):
    """All services, the errors that block configuration changes, and the names of removed services."""

    services: list[ServiceState]
    mistakes: list[str]
    retired: list[str]
    owners: dict[str, ServiceOwner]
    backend: str
    """What runs the replicas: `process`, `docker` or `swarm`."""


class CertificateState(TypedDict):
    """The state of a certificate: its expiry time, its next renewal and any current problem."""

    name: str
    hosts: list[str]
    source: CertificateSource
    state: CertificateStatus
    ends: str | None
    renews: str | None
    trouble: str | None
    remedy: str | None
    commands: list[SuggestedCommand]
    """The commands that `remedy` suggests."""


class CertificateList(TypedDict):
    """All certificates. The list is empty if HTTPS is disabled."""

    certificates: list[CertificateState]


class TrafficStats(TypedDict):
    """Statistics of the requests completed in a time window.

    `errors` counts the requests with a status of 500 or above. `p50` and `p99` are latencies in milliseconds,
    or None if no request completed. `abandoned` counts those whose client left before the response started.
    """

    requests: int
    errors: int
    p50: float | None
    p99: float | None
    abandoned: int


class StatusProblem(TypedDict):
    """A problem to show to the operator. `services` lists the affected services, or is empty for all."""

    level: Severity
    title: str
    trouble: str
    remedy: str
    commands: list[SuggestedCommand]
    """The commands that `remedy` suggests."""
    output: str
    problem: ProblemSchema
    """The parts of `trouble`, `output` and `remedy`."""
    services: list[str]
    logs: str | None
    """The path in the admin API of the output that explains the problem."""
    replica: str | None
    """The hostname of the replica whose failure reason `trouble` quotes."""
    deployment: int | None
    """The ID of the service's deployment whose failure `trouble` describes."""
    warning: str
    """Which access controls of a change that has not succeeded are not in effect."""
    code: NotRequired[str]
    """`invalid_option` if the server's own configuration is refused or leaves something open, and
    `upgrade_pending` while an upgrade is not committed, or its services are still being checked.
    """


class BufferingSummary(TypedDict):
    """The value of the option `buffering`, and whether bodies are buffered for any replica."""

    option: str
    is_active: bool


class MiddlewareSummary(TypedDict):
    """A middleware. `refused` counts its rejections since startup, or is null if it never rejects."""

    rule: str
    value: str
    refused: int | None


class ServiceSummary(TypedDict):
    """A service summary. `traffic` covers the last minute, and `certificate` is the least healthy one."""

    service: str
    addresses: list[str]
    state: ServiceStatus
    level: Severity
    N: int
    up: int
    version: int
    traffic: TrafficStats
    certificate: CertificateState | None
    front: list[MiddlewareSummary]
    drift: list[str]
    """The fields in which the current version differs from the configuration."""
    has_web: bool
    """Whether the service takes requests. `N` and `up` count only web replicas."""
    workers: list[ProcessTypeState]
    """The process types other than `web`."""
    served_by: ServedBy
    buffering: BufferingSummary | None
    """Null if the service has no replica that takes requests."""
    cron: list[CronJobView]
    commit: str | None
    """The Git commit of `version`, if it is known."""
    project: str | None
    """The project whose `up` has configured the service."""
    destination: str
    """The `--destination` of that `up`, or an empty string."""
    drift_advice: list[str]
    """Sentences that explain `drift` and say what to do, with commands in backticks."""
    deploying: int | None
    """The version that a running deployment or rollback is moving to."""
    urls: list[str]
    """Where visitors reach the service. The host `*` stands for the server."""
    is_moved: bool
    """Whether `backup --move` keeps its replicas stopped."""
    retries: int
    """The number of retries in the last minute."""
    hedges: int


class StatusReport(TypedDict):
    """The status report. `replicas` has the last minute's traffic per replica of the addressed `service`."""

    level: Severity
    verdict: str
    verdict_commands: list[SuggestedCommand]
    """The commands that `verdict` suggests."""
    problems: list[StatusProblem]
    services: list[ServiceSummary]
    certificates: list[CertificateState]
    service: str
    replicas: dict[str, TrafficStats]
    release: str
    """The version of the load balancer's program."""
    config_file: NotRequired[str]
    """The argument with which `apply` gets the server's own services."""
    image_build: NotRequired[Literal["compiled", "interpreted"]]
    """The build in the load balancer's own image. It is omitted outside that image."""


class HotRestartResult(TypedDict):
    """The process that serves now, and the version of its program."""

    pid: int
    release: str
