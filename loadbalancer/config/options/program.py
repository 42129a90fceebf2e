"""The options that say what a service runs. `ServiceOptions` inherits them."""

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from loadbalancer.api.defaults import DEFAULT_START_TIMEOUT_SECONDS
from loadbalancer.config.lints.names import describe_name, describe_switch
from loadbalancer.config.options.cron import CronOptions, build_cron_specs
from loadbalancer.config.options.process import ProcessOptions, build_process_specs
from loadbalancer.config.options.replica import ReplicaOptions
from loadbalancer.config.options.static import StaticOptions
from loadbalancer.config.options.uploaded import UploadedOptions
from loadbalancer.config.procfile import check_procfile_path
from loadbalancer.config.service_spec import DEFAULT_HEARTBEAT_PATH, WEB, UpdateOrder
from loadbalancer.config.upstream_options import UpstreamOptions
from loadbalancer.config.values.traits import (
    FileOnly,
    Guide,
    HoldsPath,
    Lint,
    NeedsReplicas,
    Versioned,
)
from loadbalancer.config.values.types import (
    Seconds,
    StatusRange,
    UrlPath,
)
from loadbalancer.config.version_options import VersionOptions


class ProgramOptions(UpstreamOptions, StaticOptions, VersionOptions, ReplicaOptions, UploadedOptions):
    """These options become a version's `ServiceSpec`, as the trait `Versioned` of each one describes."""

    upstream_protocol: Annotated[
        Literal["http1", "h2c"],
        Versioned(),
        Guide("guides/frameworks.md#websockets-and-grpc"),
    ] = Field(
        "http1",
        description="The load balancer speaks this protocol to the replicas, whichever one the client uses. "
        "`http1` is HTTP/1.1. `h2c` is HTTP/2 without TLS, which gRPC servers need.",
        examples=['upstream-protocol = "h2c"'],
    )

    heartbeat_path: Annotated[
        UrlPath,
        Versioned(),
        Guide("guides/health-checks.md#use-your-own-endpoint"),
    ] = Field(
        DEFAULT_HEARTBEAT_PATH,
        description="The load balancer checks each replica's health with a regular GET request for this "
        "path, called a heartbeat. By default, even a 404 passes, so your application needs no special "
        "endpoint.",
        examples=['heartbeat-path = "/healthz"'],
    )

    heartbeat_host: Annotated[
        str, Lint(describe_name), Versioned(), Guide("reference/health-details.md#heartbeats")
    ] = Field(
        "",
        pattern=r"^[A-Za-z0-9.:\[\]_-]*$",
        description="Heartbeats have this `Host` header. Set it if your application rejects unknown hosts. "
        "The default is the service's first host, or else the replica's address.",
        examples=['heartbeat-host = "shop.example.com"'],
    )

    heartbeat_port: Annotated[int, Versioned(), Guide("reference/health.md#a-management-port")] = Field(
        0,
        ge=0,
        le=65535,
        description="Heartbeats go to this port of a container or an external server, such as Spring "
        "Boot's management port. With 0, they go to the port that gets the requests.",
        examples=['upstream = "http://10.0.0.5:8080"\nheartbeat-port = 8081'],
    )

    heartbeat_status: Annotated[
        StatusRange,
        Versioned(),
        Guide("guides/health-checks.md#use-your-own-endpoint"),
    ] = Field(
        "<500",
        description="A heartbeat passes if its response has one of these statuses. Write one status as "
        "`200`, a range as `200-299`, or a limit as `<500`. A 503 means that the replica is alive, but not "
        "ready for requests.",
        examples=['heartbeat-path = "/healthz"\nheartbeat-status = "200-299"'],
    )

    heartbeat_grpc: Annotated[
        str, Lint(describe_switch), Versioned(), Guide("guides/frameworks.md#websockets-and-grpc")
    ] = Field(
        "",
        max_length=100,
        pattern=r"^[!-~]*$",
        description="Heartbeats ask the standard gRPC health service, `grpc.health.v1`, about the service "
        "with this name. With `/`, they ask about the whole server. For either, `upstream-protocol` must be "
        "`h2c`.",
        examples=['upstream-protocol = "h2c"\nheartbeat-grpc = "shop.Orders"'],
    )

    start_timeout: Annotated[
        Seconds,
        Versioned(restarts_replicas=False, is_restored=False),
        Guide("guides/health-checks.md#allow-for-a-slow-application"),
    ] = Field(
        DEFAULT_START_TIMEOUT_SECONDS,
        description="A new replica has this many seconds to pass its first heartbeat. If it takes longer "
        "during a deployment, the deployment rolls back.",
        examples=["start-timeout = 120"],
    )

    update_order: Annotated[
        UpdateOrder | None,
        Versioned(),
        NeedsReplicas(),
        Guide("reference/process-types.md#update-order"),
    ] = Field(
        None,
        description="With `start-first`, a replacement starts while the old replica still serves, and with "
        "`stop-first` only after it has stopped. Use `stop-first` if the two must not open the same data. "
        "By default, a single replica stops first if it has `persist` or a writable volume, or is a worker "
        "that runs as a process. If you set `stop-first` for a single replica with such data, a second one "
        "is refused. A service without a web process needs `start-first` for a second one.",
        examples=['update-order = "stop-first"'],
    )

    web: Annotated[
        bool,
        Versioned("has_web"),
        NeedsReplicas(),
        FileOnly(),
        Guide("guides/process-types.md#run-a-service-without-a-web-process"),
    ] = Field(
        True,
        description="With `false`, the service has no web process and receives no requests. It runs only its "
        "workers and cron jobs.",
        examples=['web = false\nprocess.mail.command = "python3 send.py"'],
    )

    process: Annotated[
        dict[str, ProcessOptions],
        Versioned("processes", build_process_specs),
        NeedsReplicas(),
        FileOnly(),
        Guide("guides/process-types.md"),
    ] = Field(
        {},
        description="Each table below this key describes a process type, such as a queue worker. Its workers "
        "run the service's code with another command, and receive no requests.",
        examples=['process.mail.command = "python3 send.py"'],
    )

    procfile: Annotated[
        str,
        AfterValidator(check_procfile_path),
        Versioned(),
        NeedsReplicas(),
        HoldsPath("file", base="version"),
        Guide("guides/migrating.md#keep-your-procfile"),
    ] = Field(
        "",
        description="The service takes its commands from this Procfile, which is read from the folder or "
        "image of each version. A command in the configuration overrides its line in the Procfile.",
        examples=['procfile = "Procfile"'],
    )

    cron: Annotated[
        dict[str, CronOptions],
        Versioned(convert=build_cron_specs, restarts_replicas=False),
        NeedsReplicas(),
        FileOnly(),
        Guide("guides/cron.md"),
    ] = Field(
        {},
        description="Each table below this key describes a cron job, which runs a command on a schedule.",
        examples=['cron.nightly = { schedule = "0 3 * * *", command = "python3 clean.py" }'],
    )

    @property
    def start_first_types(self) -> frozenset[str]:
        """The process types that set `start-first` themselves. `web` stands for the service's own option."""
        orders = {name: process.update_order for name, process in self.process.items()}
        orders[WEB] = self.update_order
        return frozenset(name for name, order in orders.items() if order == "start-first")
