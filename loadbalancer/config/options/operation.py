"""The options that say how a service is scaled, watched and deployed. `ServiceOptions` inherits them."""

from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, Field

from loadbalancer.api.defaults import DEFAULT_REPLICAS
from loadbalancer.config.options.group import OptionGroup
from loadbalancer.config.options.rollout import RolloutOptions
from loadbalancer.config.values.lists import split_lines
from loadbalancer.config.values.traits import (
    AppliesIf,
    FileOnly,
    Guide,
    Inheritance,
    NeedsBackend,
    NeedsReplicas,
    SetByUp,
)
from loadbalancer.config.values.types import (
    CommandLine,
    Seconds,
    SecondsOrZero,
    ShortSeconds,
)
from loadbalancer.config.values.validators import check_log_size, check_memory

DEFAULT_STOP_TIMEOUT_SECONDS = 5.0

_NEEDS_AUTOSCALING = AppliesIf(
    # An explicit 0 is enough, because a destination cannot remove the keys that it inherits.
    lambda settings: "target_concurrency" in settings.model_fields_set,
    "has no effect without autoscaling; set target-concurrency, or remove the key",
)


class OperationOptions(RolloutOptions, OptionGroup):
    """These options apply whichever version serves, so a rollback keeps their newest values."""

    replicas: Annotated[
        int,
        NeedsReplicas(),
        Guide("guides/autoscaling.md#set-the-number-of-replicas"),
    ] = Field(
        DEFAULT_REPLICAS,
        ge=0,
        description="The load balancer keeps this many replicas running, and replaces those that fail. With "
        "autoscaling, the service starts with this number. Without this key, a new service gets 1 if `up` "
        "creates it or if it has `persist` or a writable volume, and an existing one keeps its count.",
        examples=["replicas = 5"],
    )

    max_replicas: Annotated[int, Guide("guides/autoscaling.md#scale-with-the-load")] = Field(
        100,
        ge=1,
        le=1000,
        description="The service can be scaled to at most this many replicas, whether by hand or by "
        "autoscaling. A value below the running count lowers that count.",
        examples=["max-replicas = 10"],
    )

    target_concurrency: Annotated[
        float,
        NeedsReplicas(),
        Guide("guides/autoscaling.md#scale-with-the-load"),
    ] = Field(
        0.0,
        ge=0,
        le=1_000_000,
        allow_inf_nan=False,
        description="Autoscaling adds and removes replicas so that each has about this many requests in "
        "flight. Queued requests, WebSockets and event streams count too. With 0, autoscaling is off.",
        examples=["target-concurrency = 8\nmax-replicas = 10"],
    )

    min_replicas: Annotated[
        int,
        NeedsReplicas(),
        Guide("guides/autoscaling.md#scale-with-the-load"),
    ] = Field(
        1,
        ge=0,
        le=1000,
        description="Autoscaling keeps at least this many replicas. With 0, an idle service stops its last "
        "replica after `sleep-after`, and the next request starts one again.",
        examples=["target-concurrency = 8\nmin-replicas = 2"],
    )

    scale_window: Annotated[Seconds, _NEEDS_AUTOSCALING, Guide("reference/scaling.md#autoscaling")] = Field(
        60.0,
        description="Autoscaling averages the load over this many seconds. With a longer window, replicas "
        "stay for longer after the load has fallen.",
        examples=["target-concurrency = 8\nscale-window = 300"],
    )

    panic_window: Annotated[Seconds, _NEEDS_AUTOSCALING, Guide("reference/scaling.md#autoscaling")] = Field(
        6.0,
        description="Autoscaling detects bursts by averaging the load over this many seconds. While that "
        "average is at least twice the target, it only adds replicas. The value cannot exceed "
        "`scale-window`.",
        examples=["target-concurrency = 8\npanic-window = 3"],
    )

    sleep_after: Annotated[Seconds, Guide("guides/autoscaling.md#scale-to-zero")] = Field(
        300.0,
        description="The service scales to zero after this many seconds without a request, a stream or a "
        "tunnel. This applies only to autoscaling with `min-replicas = 0`.",
        examples=["target-concurrency = 8\nmin-replicas = 0\nsleep-after = 900"],
    )

    wake_timeout: Annotated[Seconds, Guide("guides/autoscaling.md#scale-to-zero")] = Field(
        30.0,
        description="A request waits at most this many seconds for the service to scale up from zero. It "
        "then gets 503. The same limit applies while a `stop-first` update leaves the service without a "
        "replica.",
        examples=["target-concurrency = 8\nmin-replicas = 0\nwake-timeout = 60"],
    )

    heartbeat_interval: Annotated[ShortSeconds, Guide("guides/health-checks.md")] = Field(
        1.0,
        description="Each replica gets a heartbeat at this interval, in seconds. A longer interval causes "
        "less load, but a hung replica is noticed later.",
        examples=["heartbeat-interval = 5"],
    )

    heartbeat_timeout: Annotated[
        ShortSeconds,
        Guide("guides/health-checks.md#allow-for-a-slow-application"),
    ] = Field(
        1.0,
        description="A replica has this many seconds to respond to a heartbeat. After that, the heartbeat "
        "counts as missed.",
        examples=["heartbeat-timeout = 5"],
    )

    max_fail_count: Annotated[
        int,
        Guide("guides/health-checks.md#keep-sessions-in-memory"),
    ] = Field(
        3,
        ge=1,
        le=1000,
        description="A replica is replaced after it has missed this many heartbeats in a row. It gets more "
        "time if it is busy with a request, or if all replicas fail together.",
        examples=["max-fail-count = 5"],
    )

    build_command: Annotated[
        CommandLine | None,
        NeedsReplicas(),
        NeedsBackend(("process",), "applies only to processes; for containers, use the Dockerfile"),
        Guide("guides/run-commands.md#build-and-release-commands"),
    ] = Field(
        None,
        description="This command runs once in each new folder of code on the server, for example to install "
        "dependencies. If it fails, no replica is replaced. For containers, put such steps into the "
        "Dockerfile.",
        examples=['build-command = "uv sync"'],
    )

    release_command: Annotated[
        CommandLine | None,
        NeedsReplicas(),
        Guide("guides/run-commands.md#build-and-release-commands"),
    ] = Field(
        None,
        description="This command runs once before the replicas of each new version start, for example to "
        "migrate a database. If it fails, the old version keeps serving.",
        examples=['release-command = "python3 manage.py migrate"'],
    )

    before: Annotated[
        CommandLine | None,
        NeedsReplicas(),
        Guide("reference/jobs.md#commands-of-a-deployment"),
    ] = Field(
        None,
        description="This command runs once before the service's first replicas start. It runs again if you "
        "change `folder` to another path. For a command that each new version needs, use `release-command`.",
        examples=['before = "python3 create_tables.py"'],
    )

    before_timeout: Annotated[
        Seconds,
        Guide("guides/run-commands.md#build-and-release-commands"),
    ] = Field(
        600.0,
        description="`build-command`, `release-command` and `before` may each run for this many seconds. A "
        "command that takes longer is stopped, and its deployment fails.",
        examples=["before-timeout = 1800"],
    )

    depends_on: Annotated[
        tuple[str, ...],
        BeforeValidator(split_lines),
        NeedsReplicas(),
        FileOnly(),
        Guide("reference/process-types.md#dependencies"),
    ] = Field(
        (),
        description="The service's replicas start only once these other services are healthy. In a shutdown, "
        "those services stop last. Replicas that already run continue if a dependency fails.",
        examples=['depends-on = ["db"]'],
    )

    public: Annotated[
        bool,
        Inheritance.NEVER,
        Guide("reference/middleware.md#open-services-beside-protected-ones"),
    ] = Field(
        False,
        description="The service is open to everybody on purpose, as for a webhook. Without this key, a "
        "service that lacks `allow`, a password and `forward-auth` cannot have a path of a protected site. "
        "The key lifts no access control.",
        examples=['path = "/webhook"\npublic = true'],
    )

    protected_upstream_paths: Annotated[tuple[str, ...], SetByUp()] = Field(
        (), description="the paths that the upstream protects itself, if that is a Compose project"
    )

    keep_versions: Annotated[int, Guide("reference/deployments.md#versions")] = Field(
        10,
        ge=1,
        le=100,
        description="The server retains this many versions for rollbacks, including the current one. Their "
        "folders or images stay on its disk.",
        examples=["keep-versions = 5"],
    )

    log_size: Annotated[
        str,
        AfterValidator(check_log_size),
        NeedsReplicas(),
        Guide("guides/monitoring.md#read-your-applications-output"),
    ] = Field(
        "50m",
        description="The stored output of the service's replicas and jobs may take this much disk space. "
        'Beyond that, old output is deleted. The minimum is `10m`, and `"0"` stores nothing.',
        examples=['log-size = "200m"'],
    )

    fail_open: Annotated[
        bool,
        Guide("guides/health-checks.md#keep-serving-through-failures"),
    ] = Field(
        False,
        description="The replicas keep getting requests if the heartbeats of all of them return an error. If "
        "your health endpoint checks a database, for example, the pages that need none keep working during "
        "its outage.",
        examples=["fail-open = true"],
    )

    eject_after: Annotated[int, Guide("reference/health.md#ejection")] = Field(
        5,
        ge=0,
        description="A replica is ejected after this many failed requests in a row, which takes it out of "
        "rotation for `eject-time`. At most half of the replicas are ejected at once, unless a backup can "
        "take over. With 0, ejection is off.",
        examples=["eject-after = 10"],
    )

    eject_time: Annotated[Seconds, Guide("reference/health.md#ejection")] = Field(
        5.0,
        description="A replica's first ejection lasts this many seconds. Each further one lasts twice as "
        "long, up to 300 seconds or this value, whichever is higher. Beside a backup, the first ejection "
        "for errors is cut to 2 seconds.",
        examples=["eject-time = 30"],
    )

    slow_start: Annotated[SecondsOrZero, Guide("reference/health.md#ejection")] = Field(
        0.0,
        description="An added or recovered replica reaches its full share of the requests gradually, over "
        "this many seconds. That gives it time to warm its caches. With 0, it gets its full share at once.",
        examples=["slow-start = 30"],
    )

    max_memory_restart: Annotated[
        str,
        AfterValidator(check_memory),
        NeedsReplicas(),
        Guide("guides/health-checks.md#restart-a-replica-that-leaks-memory"),
    ] = Field(
        "0",
        description="A replica that uses more than this much memory is restarted once it has finished its "
        'work. The value must be below `memory`, if that is set. With `"0"`, these restarts are off.',
        examples=['max-memory-restart = "400m"'],
    )

    skew_window: Annotated[
        SecondsOrZero,
        Guide("reference/deployments.md#skew-protection"),
    ] = Field(
        3.0,
        description="For this many seconds, a replaced version still gets the GET and HEAD requests to which "
        "the new one responds with 404. A page that is loading during a deployment can then find its old "
        "scripts. With 0, this protection is off.",
        examples=["skew-window = 10"],
    )

    drain_timeout: Annotated[
        SecondsOrZero,
        Guide("reference/deployments.md#how-a-replica-is-replaced"),
    ] = Field(
        10.0,
        description="A replica that is being removed or replaced has this many seconds to finish its "
        "requests. It gets no new ones meanwhile, and then gets its stop signal.",
        examples=["drain-timeout = 60"],
    )

    stop_timeout: Annotated[
        SecondsOrZero | None,
        Guide("reference/deployments.md#how-a-replica-is-replaced"),
    ] = Field(
        None,
        description="A replica has this many seconds to exit after its stop signal, and then gets SIGKILL. "
        "The default is 5. Raise the limit if your application must finish background tasks.",
        examples=["stop-timeout = 30"],
    )
    """Even the default value is a choice here, because it shortens a worker's time in a memory restart."""

    @property
    def effective_stop_timeout(self) -> float:
        return DEFAULT_STOP_TIMEOUT_SECONDS if self.stop_timeout is None else self.stop_timeout

    @property
    def fixed_replicas(self) -> int | None:
        """The value of `replicas`, or None if autoscaling decides the count."""
        return None if self.target_concurrency else self.replicas

    @property
    def autoscaling_limits(self) -> tuple[int, int] | None:
        """The values of `min-replicas` and `max-replicas`, or None if autoscaling is off."""
        return (self.min_replicas, self.max_replicas) if self.target_concurrency else None
