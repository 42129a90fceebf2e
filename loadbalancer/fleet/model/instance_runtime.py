"""What an instance runs, and what its backend reports about it.

The backend starts and stops the container or process, and reports back through `exited` and `terminating`.
Nothing here depends on the instance's phase, its heartbeats or its requests, which `Instance` adds.

`Instance` inherits from `InstanceRuntime` instead of holding one, because custom backends rely on its members
and on the order of its arguments.
"""

import asyncio
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Self

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import FIRST_VERSION, ProcessSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.inspector import Healthcheck, InstanceInspector, OutputSource, empty_output
from loadbalancer.fleet.model.job_streams import Attachment
from loadbalancer.fleet.rules.exit_reasons import append_log_tail
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.routing.origin import Origin
from loadbalancer.routing.server_kind import ServerKind
from loadbalancer.routing.upstream import authority
from loadbalancer.util.waiting import WakeupEvent

log = structlog.get_logger(__name__)


def new_future() -> "asyncio.Future[str]":
    return asyncio.get_running_loop().create_future()


@dataclass(eq=False)
class InstanceRuntime:
    """The container or process of an `Instance`.

    Args:
        identity: The hostname and number of the replica that the instance belongs to.
        version: The version as the replica's process type runs it (`ServiceVersion.for_process`).
        generation: How many restarts of the replica had been requested when the instance was created.
        grace: Seconds between SIGTERM and SIGKILL if the instance is stopped because the load balancer was
            killed.
        attachment: The client that is attached to a job's standard streams, if there is one.
        runs_in: For a job of `exec`, the replica's instance in which it runs.
        is_output_private: Whether the output must stay out of the load balancer's log.
        inherits_volumes: Whether the instance takes over the anonymous volumes of its predecessor.
        job_label: For a job that the next load balancer may adopt, what `JobRunner` then needs to know. The
            backend stores it with the instance.
        must_pass_healthcheck: Whether the instance has yet to pass a `healthcheck` that its deployment
            requires. See `fleet.health.container_healthcheck`.
        is_fresh: Whether the instance starts without the files of the replica's earlier containers.
        reuses_kept: Whether it takes the replica's last kept container, even beside one of the same version.
        disposable: See `JobRequest`.
    """

    identity: ReplicaIdentity
    version: ServiceVersion = FIRST_VERSION
    generation: int = 0
    grace: float = 0.0
    attachment: Attachment | None = field(default=None, kw_only=True)
    runs_in: Self | None = field(default=None, kw_only=True, repr=False)
    is_output_private: bool = field(default=False, kw_only=True)
    inherits_volumes: bool = field(default=False, kw_only=True)
    job_label: str = field(default="", kw_only=True)
    must_pass_healthcheck: bool = field(default=False, kw_only=True)
    is_fresh: bool = field(default=False, kw_only=True)
    reuses_kept: bool = field(default=False, kw_only=True)
    disposable: Sequence[str] | None = field(default=None, kw_only=True)

    # State set by the backend.
    id: str = ""
    """The container or process ID, or an empty string before the instance has started."""
    host: str = ""
    """The address on which the instance serves HTTP."""
    port: int = 0
    node: str = ""
    """The name of the Swarm node that runs the instance, or an empty string with another backend."""
    incarnation: str = ""
    """An identifier of this instance that, unlike a process ID, is never reused. It is sent in the member
    list.
    """
    exited: "asyncio.Future[str]" = field(default_factory=new_future, repr=False)
    """Resolved with the reason (exit code, signal, out of memory) as soon as the backend sees the instance
    exit or become unhealthy. It never holds an exception, and readers must not cancel it.
    """
    terminating: "asyncio.Future[str]" = field(default_factory=new_future, repr=False)
    """Resolved with a reason as soon as the backend sees that something other than the load balancer has sent
    the instance a stop signal. The instance is then finishing its requests and should receive no new ones.
    """
    log_tail: "asyncio.Future[str]" = field(default_factory=new_future, repr=False)
    """Resolved shortly after `exited` with the last output lines, or with an empty string."""
    move_reason: str = ""
    """Why the load balancer itself is restarting the instance, as for a move to another node, or empty."""
    has_hostname: bool = True
    """Whether the instance is known to hold its replica's hostname. If not, the backend transfers the
    hostname once the instance serves.
    """
    is_adopted: bool = field(default=False, kw_only=True)
    """Whether an earlier load balancer process has started the instance."""
    is_reused: bool = field(default=False, kw_only=True)
    """Whether the instance has got back a container with data that had left its replica."""
    _is_free_of_data: bool = field(default=False, init=False)
    is_paused: bool = False
    """Whether the instance's container is paused, as by `docker pause`."""
    interruption: WakeupEvent = field(default_factory=WakeupEvent, repr=False)
    """Fires when the instance is paused or refuses a connection, so that `HealthMonitor` reacts without
    waiting for the next heartbeat.
    """
    handle: InstanceInspector | None = field(default=None, repr=False)
    """The backend's functions for inspecting the instance, or None before the instance has started."""
    server_kind: ServerKind = ServerKind.UNKNOWN
    """The kind of server that the instance showed itself to be before it served."""
    exposed_addresses: Sequence[str] = ()
    """The non-loopback addresses on which the instance listened at its first successful heartbeat."""
    passes_healthcheck: bool = field(default=False, kw_only=True)
    """Whether the `healthcheck` of the container template is known to pass."""
    healthcheck_failure: str = field(default="", kw_only=True)
    """Why the engine reports that this check fails, or an empty string if it does not."""
    fatal_healthcheck: Healthcheck | None = field(default=None, kw_only=True, repr=False)
    """What `InstanceInspector.find_fatal_healthcheck` has found, if the instance's version was new."""

    @property
    def address(self) -> str:
        """The address as `host:port`."""
        return authority(self.host, self.port)

    @property
    def worker_spec(self) -> ProcessSpec | None:
        """The process type if the instance is a worker, otherwise None."""
        return self.version.spec.get_process(self.identity.process)

    @property
    def is_compose(self) -> bool:
        """Whether this is a replica of a Compose project."""
        return self.version.spec.container_template is not None and not self.identity.is_job

    @property
    def is_resumable(self) -> bool:
        """Whether the replica's next instance of this version starts in the same container."""
        return self.handle.is_resumable() if self.handle and self.handle.is_resumable else self.is_compose

    @property
    def has_data(self) -> bool:
        """Whether no second container may take this one's place. That holds until `check_data` refutes it."""
        return bool(self.handle and self.handle.has_data) and self.is_resumable and not self._is_free_of_data

    @property
    def restarts_in_place(self) -> bool:
        """Whether a planned restart stops the container and starts it again, as Compose always does."""
        return self.is_compose or self.has_data

    def get_stop_timeout(self, default: float) -> float:
        """Return the seconds between SIGTERM and SIGKILL: those of the process type, or else `default`."""
        worker = self.worker_spec
        return default if worker is None or worker.stop_timeout is None else worker.stop_timeout

    @property
    def stop_signal(self) -> signal.Signals:
        """The signal that asks a process to stop. A job runs another program, so it always gets SIGTERM."""
        name = self.version.spec.stop_signal
        return signal.Signals[name] if name and not self.identity.is_job else signal.SIGTERM

    @property
    def origin(self) -> Origin | None:
        """The external server that this instance stands for, or None if it is a container or process."""
        return self.version.spec.get_origin(self.identity.number)

    @property
    def revision(self) -> tuple[int, int]:
        """The pair (version number, generation). The instance is replaced if this differs from
        `Replica.revision`, as it does after a deployment or a requested restart.
        """
        return self.version.number, self.generation

    # Inspection

    @property
    def output(self) -> OutputSource:
        """The function that reads the instance's output. It yields nothing until the instance starts."""
        return self.handle.output if self.handle else empty_output

    @property
    def filtered_output(self) -> OutputSource | None:
        """The function that reads the instance's output without the access log lines of heartbeats, or None
        if the backend does not filter them.
        """
        return self.handle.filtered_output if self.handle else None

    def select_output(self, max_age: float | None) -> OutputSource:
        """Return a source of the output of the last `max_age` seconds, or of all output if that is None."""
        if max_age is None or self.handle is None or self.handle.recent_output is None:
            return self.filtered_output or self.output
        return self.handle.recent_output(max_age)

    @property
    def is_output_logged(self) -> bool:
        """Whether the backend copies the output to the load balancer's log."""
        return self.handle is not None and self.handle.is_output_logged

    @property
    def has_remote_address(self) -> bool:
        return self.handle is not None and self.handle.has_remote_address

    @property
    def anonymous_volumes(self) -> Sequence[str]:
        """The mount points of the container's anonymous volumes, which its image may declare."""
        return self.handle.anonymous_volumes if self.handle else ()

    async def check_data(self) -> bool:
        """Look into the container, and return the new value of `has_data`."""
        self._is_free_of_data = False
        self._is_free_of_data = self.has_data and not await self.detect_data()
        return self.has_data

    async def detect_data(self) -> bool:
        """Return what `check_data` would, but do not remember a result that later writes would outdate."""
        if self.handle and self.handle.has_data and self.is_resumable:
            return await self.handle.has_data()
        return False

    async def is_stopped(self) -> bool:
        """Return whether a signal has suspended the program, or False if that is unknown."""
        return await self.handle.is_stopped() if self.handle and self.handle.is_stopped else False

    def find_listen_addresses(self) -> Sequence[str] | None:
        """Return the addresses on which the instance listens, or None if they are unknown."""
        return (
            self.handle.find_listen_addresses() if self.handle and self.handle.find_listen_addresses else None
        )

    async def detect_exposed_addresses(self) -> Sequence[str]:
        """Return the non-loopback addresses on which the instance listens, and store them in
        `exposed_addresses`. Clients can use them to bypass the load balancer.
        """
        if self.handle and self.handle.find_exposed_addresses:
            self.exposed_addresses = await self.handle.find_exposed_addresses()
        return self.exposed_addresses

    async def wait_for_exit_reason(self, timeout: float) -> Reason:
        """Return the exit reason, including the last output if it arrives within `timeout` seconds."""
        await asyncio.wait({self.log_tail}, timeout=timeout)
        log_tail = self.log_tail.result() if self.log_tail.done() else ""
        reason = await self.exited
        return append_log_tail(reason, log_tail)

    # Transitions that the backend reports

    def attach(self, handle: InstanceInspector) -> None:
        """Store the backend's functions for inspecting the running instance."""
        self.handle = handle

    def set_node(self, name: str) -> None:
        self.node = name

    def set_paused(self, is_paused: bool) -> None:
        """Record that the instance's container has been paused or unpaused."""
        self.is_paused = is_paused
        if is_paused:
            self.interruption.interrupt()

    def record_healthcheck(self, failure: str) -> None:
        """Record why the template's `healthcheck` fails, or with an empty string that it has passed."""
        self.healthcheck_failure = failure
        self.passes_healthcheck = not failure
        if not failure:
            self.must_pass_healthcheck = False

    def set_has_hostname(self, has_hostname: bool) -> None:
        """Record whether the instance holds its replica's hostname."""
        self.has_hostname = has_hostname

    def mark_reused(self) -> None:
        self.is_reused = True

    def mark_adopted(self) -> None:
        self.is_adopted = True

    @contextmanager
    def moving(self, reason: str) -> Iterator[None]:
        """Set `move_reason` for the duration of the block."""
        self.move_reason = reason
        try:
            yield
        finally:
            self.move_reason = ""

    def mark_started(self, id: str, host: str, port: int, incarnation: str = "") -> None:
        """Record the instance's ID and address. Called by the backend."""
        self.id, self.host, self.port, self.incarnation = id, host, port, incarnation or id

    def mark_exited(self, reason: str, log_tail: str | None = "") -> None:
        """Record the instance's exit, unless it is already recorded. Called by the backend.

        Args:
            log_tail: The last output, or None if it will be provided later.
        """
        if (
            isinstance(reason, Reason)
            and reason.code is ReasonCode.OUT_OF_MEMORY
            and not self.identity.is_job
        ):
            reason = reason.wrap(suffix="; max-memory-restart can replace a leaking replica before that")

        if not self.exited.done():
            self.exited.set_result(reason)
        if log_tail is not None and not self.log_tail.done():
            self.log_tail.set_result(log_tail)

    def log_stop_timeout(self, grace: float) -> None:
        """Log that the instance got SIGKILL because it was still running `grace` seconds after the stop
        signal. Called by the backend.
        """
        log.warning(
            "killed after --stop-timeout",
            code=LogCode.STOP_TIMEOUT_EXCEEDED,
            replica=self.identity.hostname,
            reason=f"it was still running {grace:g} s after the stop signal",
            remedy="increase --stop-timeout to let it finish its background work",
        )

    # What the pool finds out later

    def complete_version(self, version: ServiceVersion) -> None:
        """Replace the version of an adopted instance with a copy that has what its label lacks."""
        self.version = version

    def make_output_private(self) -> None:
        """Keep the output of an adopted job out of the load balancer's log."""
        self.is_output_private = True

    def switch_host(self, host: str) -> None:
        """Change the instance's host address, for example to `::1` if it turns out to listen only there."""
        self.host = host

    def forget_healthcheck(self) -> None:
        """Stop assuming that the template's `healthcheck` passes."""
        self.passes_healthcheck = False

    def require_fatal_healthcheck(self, check: Healthcheck) -> None:
        self.fatal_healthcheck = check
        self.must_pass_healthcheck = True

    def waive_healthcheck(self) -> None:
        self.must_pass_healthcheck = False

    def record_server_kind(self, kind: ServerKind) -> None:
        self.server_kind = kind
