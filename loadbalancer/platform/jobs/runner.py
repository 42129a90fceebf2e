"""Jobs: commands that run to completion in a version, with the environment and limits of its replicas.

The commands of a deployment, `loadbalancer run` and cron all start jobs. A job is an instance that no replica
owns, so every backend runs it as it runs a replica. A cron job or a detached `run` needs nothing from the
load balancer that started it, so the next one adopts it along with the replicas. The next load balancer stops
any other job that it finds.
"""

import asyncio
import re
import shlex
import signal
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from itertools import islice

import structlog
from pydantic import BaseModel

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.jobs import JobState
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.values.command_line import ASSIGNMENT_PROBLEM
from loadbalancer.config.values.shell_syntax import is_assignment
from loadbalancer.errors import BackendError, ConflictError, LoadBalancerError, ShuttingDownError
from loadbalancer.fleet.api_views import format_timestamp
from loadbalancer.fleet.model.backend import FoundJob, FullBackend
from loadbalancer.fleet.model.container_data import ContainerData
from loadbalancer.fleet.model.freeze_gate import FreezeGate
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.inspector import Lines
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.job_streams import Attachment
from loadbalancer.fleet.rules import exit_reasons
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.util.clock_and_random import WallClock, new_token, to_datetime
from loadbalancer.util.tasks import BackgroundTasks, start_task
from loadbalancer.util.waiting import wait_for_first

MAX_RUNNING_JOBS = 16
"""How many `run` commands of a service may run at once. Cron jobs have a separate allowance of this size."""

MAX_FINISHED_JOBS = 20
"""How many finished jobs of a service are retained, with their output."""

MAX_OUTPUT_LINES, MAX_OUTPUT_CHARS = 1000, 256 * 1024
"""How much of the end of a job's output is retained."""

OUTPUT_TIMEOUT_SECONDS = 2.0
"""How long to wait for the remaining output after the command has exited."""

BACKLOG_LINES = 10_000
"""How many lines are requested from the backend, which keeps what a job prints before it is followed."""

STOP_RETRY_SECONDS = 5.0
"""Delay between attempts to remove a job's container while the backend fails."""

log = structlog.get_logger(__name__)


class JobKind(StrEnum):
    """What started a job. The values are public."""

    BUILD = "build"
    BEFORE = "before"
    RELEASE = "release"
    RUN = "run"
    CRON = "cron"


class JobStatus(StrEnum):
    """The state of a job. The values are public."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    """The command could not be started, exited with a status other than 0, or was killed."""
    TIMED_OUT = "timed-out"
    CANCELLED = "cancelled"
    UNKNOWN = "unknown"
    """No load balancer saw the command end."""


@dataclass(frozen=True, slots=True)
class JobRequest:
    """The parameters of a job.

    Args:
        command: The command line, split with shell rules like a replica's. It may contain secrets.
        timeout: Seconds after which the command is stopped, or None for no limit.
        name: Tells jobs of one kind apart, such as the name of a cron job.
        attachment: Connects the standard streams to a client. The output is then neither logged nor retained.
        runs_in: The replica's instance in which an attached command runs, or None for an instance of its own.
        disposable: The entries of `disposable` in a configuration that is not in effect yet.
    """

    kind: JobKind
    command: str
    timeout: float | None = None
    name: str = ""
    attachment: Attachment | None = None
    runs_in: Instance | None = None
    disposable: Sequence[str] | None = None

    @property
    def is_adoptable(self) -> bool:
        """Whether the job can continue under another load balancer: no client or deployment waits for it."""
        return self.kind in (JobKind.RUN, JobKind.CRON) and self.attachment is None


class _JobLabel(BaseModel):
    """The stored form of an adoptable job (`Instance.job_label`). It omits the command, which may contain
    secrets.
    """

    kind: JobKind
    name: str
    timeout: float | None
    started_at: datetime


@dataclass(frozen=True, slots=True)
class JobResult:
    """How a job ended.

    Args:
        reason: A phrase such as "exited with code 3". After a failure, its `output` has the last lines.
        exit_status: The status as a shell reports it, or None if the command did not start or was stopped.
        error: Why the command could not be started, if it could not.
    """

    status: JobStatus
    reason: Reason
    exit_status: int | None = None
    error: LoadBalancerError | None = None


class JobOutput:
    """The end of a job's output. Lines are numbered from 0, so that a reader can continue where it was."""

    def __init__(self) -> None:
        self.lines: deque[str] = deque()
        self.count = 0
        """The number of lines so far, including those that are no longer retained."""
        self.first_own_line = 0
        """The number of the line at which the instance's output begins. It is above 0 after an adoption."""
        self._size = 0

    def extend(self, lines: Lines) -> None:
        """Append lines, and discard the oldest ones that exceed the limits."""
        self.lines.extend(lines)
        self.count += len(lines)
        self._size += sum(map(len, lines))
        while len(self.lines) > MAX_OUTPUT_LINES or self._size > MAX_OUTPUT_CHARS:
            self._size -= len(self.lines.popleft())

    def read(self, offset: int) -> list[str]:
        """Return the retained lines whose number is at least `offset`."""
        skipped = min(max(offset - (self.count - len(self.lines)), 0), len(self.lines))
        return list(islice(self.lines, skipped, None))


class Job:
    """One execution of a command. `JobRunner.start` or `JobRunner.adopt` creates it."""

    def __init__(self, id: str, request: JobRequest, instance: Instance, now: datetime) -> None:
        self.id = id
        self.request = request
        self.instance = instance
        self.output = JobOutput()
        self.started_at = now
        self.finished_at: datetime | None = None
        self.kept_data: ContainerData | None = None
        """What the finished command has written outside its volumes, for which its container is kept."""
        self.is_interrupted = False
        """Whether `interrupt` has cancelled the job."""
        loop = asyncio.get_running_loop()
        self.started: asyncio.Future[None] = loop.create_future()
        """Resolved once the command runs. It stays pending if the command cannot be started."""
        self.cancelled: asyncio.Future[None] = loop.create_future()
        self.released: asyncio.Future[None] = loop.create_future()
        """Resolved when the job is to be left to the next load balancer. It then never finishes here."""
        self.finished: asyncio.Future[JobResult] = loop.create_future()
        """Resolved once the process or container is gone. It never holds an exception."""

    @property
    def result(self) -> JobResult | None:
        """How the job ended, or None while it runs."""
        return self.finished.result() if self.finished.done() else None

    @property
    def status(self) -> JobStatus:
        """The state of the job."""
        return self.result.status if self.result else JobStatus.RUNNING

    def describe(self) -> JobState:
        """Return the admin API's view of the job."""
        result = self.result
        state = JobState(
            id=self.id,
            kind=self.request.kind.value,
            version=self.instance.version.number,
            state=self.status.value,
            started=format_timestamp(self.started_at),
            finished=format_timestamp(self.finished_at) if self.finished_at else None,
            exit_status=result.exit_status if result else None,
            reason=result.reason.summary if result else None,
            reason_code=result.reason.code if result else None,
            lines=self.output.count,
        )
        if self.kept_data is not None:
            state["kept_container"] = self.kept_data.name
        return state

    def cancel(self) -> None:
        """Have the command stopped: SIGTERM, then SIGKILL after `--stop-timeout`."""
        if not self.cancelled.done():
            self.cancelled.set_result(None)

    def interrupt(self) -> None:
        """Cancel the job as a side effect of another command, which then tells its user."""
        self.is_interrupted = True
        self.cancel()

    async def wait(self) -> JobResult:
        """Wait until the job has finished. If the caller is cancelled, the job keeps running."""
        return await asyncio.shield(self.finished)


class JobRunner:
    """Runs the jobs of one service, and retains the most recent ones."""

    def __init__(
        self, backend: FullBackend, wall_clock: WallClock, freeze_gate: FreezeGate | None = None
    ) -> None:
        self._backend = backend
        self._freeze_gate = freeze_gate or FreezeGate()
        self._wall_clock = wall_clock
        self.can_attach = backend.can_attach
        self._jobs: dict[str, Job] = {}
        self._running: dict[Job, asyncio.Task[None]] = {}
        self._tasks = BackgroundTasks()
        self._closing = asyncio.Event()
        self.adopted: list[Job] = []
        """The jobs that were taken over from the previous load balancer."""
        self.on_job: list[Callable[[Job], None]] = []
        """Callbacks that get each new job."""

    @property
    def jobs(self) -> list[Job]:
        """The running and the retained jobs, oldest first."""
        return [*self._jobs.values()]

    def list_instances(self) -> list[Instance]:
        """Return the instances of the running jobs."""
        return [job.instance for job in self._running]

    def find(self, id: str) -> Job | None:
        """Return the job with this ID, or None if it is unknown or no longer retained."""
        return self._jobs.get(id)

    def start(self, request: JobRequest, version: ServiceVersion, grace: float) -> Job:
        """Start a job in the background. A command that cannot be started is reported in the job's result.

        Args:
            version: Provides the image or folder, environment, networks, volumes and resource limits.
            grace: Seconds between SIGTERM and SIGKILL if the command has to be stopped.

        Raises:
            ConflictError: `MAX_RUNNING_JOBS` jobs of this kind are running.
            ShuttingDownError: The runner is closed.
        """
        if self._closing.is_set():
            raise ShuttingDownError("the service is shutting down, so it starts no more commands")
        running = sum(job.request.kind is request.kind and not job.result for job in self._jobs.values())
        if running >= MAX_RUNNING_JOBS:
            raise ConflictError(
                f"{running} {request.kind} jobs are running, which is the limit; wait for one or stop one",
                code=ErrorCode.TOO_MANY_JOBS,
            )
        job = self._create_job(request, version, grace)
        self._launch(job)
        return job

    def adopt(self, found: FoundJob) -> None:
        """Continue a job of the previous load balancer, with what remains of its timeout."""
        label = _JobLabel.model_validate_json(found.instance.job_label)
        request = JobRequest(label.kind, "", label.timeout, label.name)
        job = Job(found.instance.identity.hostname, request, found.instance, label.started_at)
        if request.kind is JobKind.RUN:
            job.instance.make_output_private()
        job.output.count = found.skipped_lines
        job.output.extend(found.earlier_lines)
        job.output.first_own_line = job.output.count
        job.started.set_result(None)
        self.adopted.append(job)
        self._launch(job)

    def _create_job(self, request: JobRequest, version: ServiceVersion, grace: float) -> Job:
        now = to_datetime(self._wall_clock())
        name = re.sub(r"[^a-zA-Z0-9]+", "-", request.name[:24]).strip("-")
        id = "-".join(filter(None, (request.kind, name, new_token(4))))

        has_peers = request.kind in (JobKind.RUN, JobKind.CRON)
        label = _JobLabel(kind=request.kind, name=request.name, timeout=request.timeout, started_at=now)
        instance = Instance(
            ReplicaIdentity(id if has_peers else request.kind.value, 0),
            version.model_copy(update={"spec": version.spec.model_copy(update={"command": request.command})}),
            grace=grace,
            attachment=request.attachment,
            runs_in=request.runs_in,
            disposable=request.disposable,
            is_output_private=request.kind is JobKind.RUN,
            job_label=label.model_dump_json()
            if request.is_adoptable and self._backend.can_adopt_jobs
            else "",
        )
        return Job(id, request, instance, now)

    def _launch(self, job: Job) -> None:
        self._jobs[job.id] = job
        for callback in self.on_job:
            callback(job)
        self._running[job] = self._tasks.start(self._run(job), "job")

    @property
    def unadoptable(self) -> list[Job]:
        """The running jobs that would be stopped if another load balancer took over."""
        return [job for job in self._running if not job.instance.job_label]

    def cancel_runs(self) -> None:
        """Have the commands of attached `run` clients stopped, so that those clients disconnect."""
        for job in self.unadoptable:
            if job.request.kind is JobKind.RUN:
                job.interrupt()

    def cancel_all(self) -> None:
        """Have all running jobs stopped, and refuse new ones."""
        self._closing.set()
        for job in self._running:
            job.interrupt()

    async def release(self) -> None:
        """Leave the adoptable jobs running for the next load balancer, and refuse new jobs. A job that is
        ending already gets its result first.
        """
        self._closing.set()
        tasks = []
        for job, task in self._running.items():
            if job.instance.job_label and not job.released.done():
                job.released.set_result(None)
                tasks.append(task)
        if tasks:
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Stop all jobs and wait until they are gone."""
        self.cancel_all()
        await self._tasks.join()

    async def _run(self, job: Job) -> None:
        fields = {"job": job.id, "kind": job.request.kind.value, "version": job.instance.version.number}
        if job.started.done():
            log.info("job adopted", code=LogCode.JOB_ADOPTED, **fields)
        else:
            log.info("job started", code=LogCode.JOB_STARTED, **fields)

        result: JobResult | None
        result = JobResult(JobStatus.FAILED, Reason("failed unexpectedly", ErrorCode.INTERNAL_ERROR))
        try:
            result = await self._execute(job)
        except LoadBalancerError as error:
            result = JobResult(JobStatus.FAILED, Reason.from_source(error), error=error)
        finally:
            del self._running[job]
            if result is not None:
                self._finish(job, result)
                log.info(
                    "job finished",
                    code=LogCode.JOB_FINISHED,
                    **fields,
                    status=result.status.value,
                    exit_status=result.exit_status,
                    reason_code=result.reason.code,
                )

    def _finish(self, job: Job, result: JobResult) -> None:
        job.finished_at = to_datetime(self._wall_clock())
        job.finished.set_result(result)
        finished = [other for other in self._jobs.values() if other.result and other is not job]
        for other in finished[: max(len(finished) + 1 - MAX_FINISHED_JOBS, 0)]:
            del self._jobs[other.id]

    async def _start_instance(self, job: Job) -> None:
        """Start a job's instance, or read the output of an adopted one."""
        if job.started.done():
            await _copy_output(job, follow=False, is_logged=True)
            return
        if job.request.kind is JobKind.RUN and is_assignment(shlex.split(job.request.command)[0]):
            raise BackendError(f"the command {ASSIGNMENT_PROBLEM}", code=ErrorCode.COMMAND_NOT_EXECUTABLE)
        async with self._freeze_gate.admit_change():
            await self._backend.start(job.instance)
        job.started.set_result(None)

    def _get_remaining_seconds(self, job: Job) -> float | None:
        timeout = job.request.timeout
        if timeout is None or not job.started.done():
            return timeout
        if job.instance.exited.done():  # It has ended by itself, so its result counts.
            return None
        return max(timeout - (to_datetime(self._wall_clock()) - job.started_at).total_seconds(), 0.0)

    async def _execute(self, job: Job) -> JobResult | None:
        """Run a job, and return its result, or None if it was left to the next load balancer."""
        instance, timeout = job.instance, job.request.timeout
        follower: asyncio.Task[None] | None = None
        is_released = False

        async def start_and_wait() -> None:
            nonlocal follower, is_released
            await self._start_instance(job)
            if instance.attachment is None:
                follower = start_task(_copy_output(job, follow=True))
            await wait_for_first(instance.exited, job.released)
            is_released = job.released.done()
            if instance.attachment is not None:  # Removing the instance would discard unread output.
                await asyncio.shield(instance.attachment.drained)

        try:
            has_exited = not job.cancelled.done() and await wait_for_first(
                job.cancelled, work=start_and_wait(), timeout=self._get_remaining_seconds(job)
            )
            if is_released:
                return None
            if has_exited and follower is not None:
                await _finish_output(job, follower)
        finally:
            if not is_released:
                await self._clean_up(job, follower)
            if follower is not None:
                follower.cancel()
        if has_exited:
            reason = Reason.from_source(instance.exited.result())
            if reason.code is ReasonCode.COMPLETED:
                return JobResult(JobStatus.SUCCEEDED, reason, 0)
            status = JobStatus.FAILED
            if reason.code is ReasonCode.NODE_DOWN:  # A node that is only cut off keeps running the command.
                status = JobStatus.UNKNOWN
                reason = reason.wrap("has an unknown outcome and may still be running, because ")
        elif job.cancelled.done():
            return JobResult(JobStatus.CANCELLED, Reason("was cancelled"))
        else:
            status, reason = JobStatus.TIMED_OUT, Reason(f"did not finish within {timeout:g} s")
        log_tail = exit_reasons.extract_log_tail(job.output.lines)
        explained = exit_reasons.append_log_tail(reason, log_tail, instance.identity.command_option)
        return JobResult(status, explained, reason.exit_status)

    async def _clean_up(self, job: Job, follower: "asyncio.Task[None] | None") -> None:
        """Stop and remove a job's instance, close its streams, and wait for its last output."""
        instance = job.instance
        attachment = instance.attachment
        streams = attachment.streams if attachment else None
        if streams and attachment and attachment.terminal and not instance.exited.done():
            await streams.send_signal(signal.SIGHUP)  # An interactive shell ignores SIGTERM.
        if job.started.done():
            await self._remove(instance)
        if streams:
            await streams.close()
        if follower is not None:
            await asyncio.wait({follower}, timeout=0 if follower.done() else OUTPUT_TIMEOUT_SECONDS)

        # Nobody waits to be told about a cron run, and the inspection would delay the next one.
        if job.started.done() and job.request.kind is not JobKind.CRON:
            job.kept_data = await self._backend.find_job_data(instance)

    async def _remove(self, instance: Instance) -> None:
        """Stop and remove a job's instance. If the backend fails until shutdown, the next start does it."""
        while True:
            try:
                async with self._freeze_gate.admit_change():
                    await self._backend.stop(instance, instance.grace)
            except BackendError as error:
                log.warning("cannot clean up command", code=LogCode.COMMAND_CLEANUP_FAILED, reason=str(error))
            else:
                return
            if self._closing.is_set():
                return
            await wait_for_first(work=self._closing.wait(), timeout=STOP_RETRY_SECONDS)


async def _copy_output(job: Job, *, follow: bool, is_logged: bool = False) -> None:
    """Copy the lines that the job's output does not have yet from its instance, and log them unless
    `is_logged` says that the previous load balancer has done so.
    """
    instance, known = job.instance, job.output.count - job.output.first_own_line
    try:
        async for batch in instance.output(BACKLOG_LINES, follow):
            lines, known = batch[known:], max(known - len(batch), 0)
            job.output.extend(lines)
            for line in () if is_logged or instance.is_output_logged or instance.is_output_private else lines:
                log.info("output", code=LogCode.REPLICA_OUTPUT, replica=instance.identity.hostname, line=line)
    except BackendError as error:
        log.warning(
            "cannot read command output", code=LogCode.PRE_DEPLOY_OUTPUT_UNAVAILABLE, reason=str(error)
        )


async def _finish_output(job: Job, follower: "asyncio.Task[None]") -> None:
    """Collect the rest of an exited job's output, which is discarded when its instance is removed."""
    await asyncio.wait({follower}, timeout=OUTPUT_TIMEOUT_SECONDS)
    if follower.done():
        return
    follower.cancel()  # A Swarm does not end the stream when the task exits.
    await asyncio.wait({follower})
    if job.output.count - job.output.first_own_line < BACKLOG_LINES:
        await wait_for_first(work=_copy_output(job, follow=False), timeout=OUTPUT_TIMEOUT_SECONDS)
