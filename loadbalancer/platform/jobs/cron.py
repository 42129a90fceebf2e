"""Runs the cron jobs of a service's current version. `platform.state.cron` makes the decisions.

The pool's control loop calls `CronScheduler.step`, so only the leader runs jobs. All jobs that are due
together share one write of the desired state.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Protocol

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.jobs import CronJobView, CronRunView
from loadbalancer.config.service_spec import CronSpec, ServiceVersion, get_spec
from loadbalancer.errors import BackendError, BadRequestError, ConflictError, LoadBalancerError
from loadbalancer.fleet.api_views import format_timestamp
from loadbalancer.fleet.model.replica_set import PoolPhase, ReplicaSet
from loadbalancer.fleet.rules.reason_codes import Reason
from loadbalancer.fleet.state.store import WRITE_RETRY_SECONDS, StateStore
from loadbalancer.platform.jobs.runner import Job, JobKind, JobRequest
from loadbalancer.platform.state.cron import CronPlan, CronRecord, CronState, CronStatus, plan_cron
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.util.clock_and_random import WallClock, to_datetime

MIN_DELAY_SECONDS = 0.01
"""The shortest wait for a time. The event loop's clock and the wall clock do not advance quite in step."""


class CronObserver(Protocol):
    """Observer of cron results, implemented by `EventRecorder`."""

    def on_cron_event(self, name: str, run: CronRunView, *, is_routine: bool) -> None:
        """Record that a run has ended or that times were lost.

        Args:
            is_routine: Whether the run succeeded and did not resolve a problem.
        """


class CronScheduler:
    """Starts cron jobs when they are due, and saves their results.

    Args:
        get_version: Returns the version in which jobs run.
        start_job: Starts a job in that version.
        must_wait: Returns whether no job may start, because it is still open which version will stay.
    """

    def __init__(
        self,
        replica_set: ReplicaSet,
        store: StateStore[DesiredService],
        get_version: Callable[[], ServiceVersion | None],
        start_job: Callable[[JobRequest], Job],
        observer: CronObserver,
        wall_clock: WallClock,
        must_wait: Callable[[], bool] = lambda: False,
    ) -> None:
        self._must_wait = must_wait
        self._replica_set = replica_set
        self._store = store
        self._get_version = get_version
        self._start_job = start_job
        self._observer = observer
        self._now: Callable[[], datetime] = lambda: to_datetime(wall_clock())
        self._running: dict[str, tuple[CronRecord, Job]] = {}
        self._finished: dict[str, CronRecord] = {}
        """The results that are not in the desired state yet, by job name."""
        self._lock = asyncio.Lock()
        """Keeps a manual run from starting while a scheduled one is being saved."""

    def describe(self) -> list[CronJobView]:
        """Return the admin API's view of the current version's cron jobs."""
        return [self._describe_job(job) for job in get_spec(self._get_version()).cron]

    def list_gauges(self) -> list[tuple[str, bool, float]]:
        """Return each job's name, whether it has a problem, and the Unix time of its last success or 0."""
        return [
            (name, state.problem is not None, state.last_success.timestamp() if state.last_success else 0.0)
            for name, state in self._store.desired.cron.items()
        ]

    def adopt(self, jobs: Sequence[Job]) -> None:
        """Await the results of the cron jobs among the `jobs` that the previous load balancer has started."""
        for job in jobs:
            if job.request.kind is not JobKind.CRON:
                continue
            state = self._store.desired.cron.get(job.request.name)
            record = state.last_run if state else None
            if record is not None and record.status == CronStatus.RUNNING:
                self._track(job, record)
            elif record is None or record.job != job.id:  # A manual run starts before it is saved.
                self._track(job, CronRecord(status=CronStatus.RUNNING, time=job.started_at, is_manual=True))

    async def save_results(self) -> None:
        """Save the runs that have ended since the last step, and start nothing."""
        async with self._lock:
            self._collect_results()
            if self._finished:
                await self._save_plan(get_spec(self._get_version()).cron, may_start=False)

    async def step(self) -> float:
        """Save finished runs, and start the jobs that are due. Return the seconds until the next time."""
        if not (get_spec(self._get_version()).cron or self._store.desired.cron or self._running):
            return math.inf
        async with self._lock:
            if not await self._advance():
                return WRITE_RETRY_SECONDS
        if self._finished:
            return 0.0
        times = [time for state in self._store.desired.cron.values() if (time := state.next_time)]
        return max((min(times) - self._now()).total_seconds(), MIN_DELAY_SECONDS) if times else math.inf

    async def run_now(self, name: str) -> Job:
        """Start a job outside its schedule.

        Raises:
            BadRequestError: The current version has no such job.
            ConflictError: The job is running, or too many others are.
        """
        async with self._lock:
            self._replica_set.check_open()
            await self._advance()
            jobs = {job.name: job for job in get_spec(self._get_version()).cron}
            if name not in jobs:
                raise BadRequestError(
                    f"there is no cron job '{name[:80]}'; the jobs are: {', '.join(jobs) or 'none'}",
                    code=ErrorCode.UNKNOWN_CRON_JOB,
                )
            if name in self._running:
                raise ConflictError(
                    f"the cron job {name} is running as {self._running[name][1].id}; wait for it or stop it",
                    code=ErrorCode.CRON_JOB_RUNNING,
                )
            self._start(jobs[name], CronRecord(status=CronStatus.RUNNING, time=self._now(), is_manual=True))
            record, job = self._running[name]

            def save(desired: DesiredService) -> DesiredService:
                states = {name: desired.cron[name].record(record)} if name in desired.cron else {}
                return desired.model_copy(update={"cron": desired.cron | states})

            await self._store.update(save)
            return job

    async def _advance(self) -> bool:
        """Carry out one plan. Return False if jobs are due but could not be recorded, or have to wait."""
        self._collect_results()
        jobs = get_spec(self._get_version()).cron
        if self._must_wait():
            await self._save_plan(jobs, may_start=False)
            return False

        try:
            plan = await self._save_plan(jobs, may_start=True)
        except BackendError:  # The store has logged it, and `status` shows it.
            await self._save_plan(jobs, may_start=False)
            return False

        if self._replica_set.phase is not PoolPhase.OPEN:
            return True  # A closed store accepts updates without saving them.

        for job in jobs:
            if (record := plan.starts.get(job.name)) is not None:
                try:
                    self._start(job, record)
                except LoadBalancerError as error:
                    self._finish(job.name, record, CronStatus.FAILED, Reason.from_source(error).summary)
        return True

    async def _save_plan(self, jobs: Sequence[CronSpec], *, may_start: bool) -> CronPlan:
        before = self._store.desired.cron
        plan = plan_cron(jobs, before, self._running, self._finished, self._now(), may_start=may_start)
        if plan.states != before:
            await self._store.update(
                lambda desired: desired.model_copy(update={"cron": plan.states}), strict=bool(plan.starts)
            )
        self._finished.clear()
        self._report(plan, before)
        return plan

    def _start(self, spec: CronSpec, record: CronRecord) -> None:
        job = self._start_job(JobRequest(JobKind.CRON, spec.command, spec.timeout or None, spec.name))
        self._track(job, record)

    def _track(self, job: Job, record: CronRecord) -> None:
        details = {"job": job.id, "version": job.instance.version.number}
        self._running[job.request.name] = record.model_copy(update=details), job
        job.finished.add_done_callback(lambda _: self._replica_set.control_requested.set())

    def _collect_results(self) -> None:
        for name, (record, job) in [*self._running.items()]:
            if (result := job.result) is not None:
                del self._running[name]
                self._finish(
                    name, record, CronStatus(result.status), result.reason.summary, result.exit_status
                )

    def _finish(
        self, name: str, record: CronRecord, status: CronStatus, reason: str, exit_status: int | None = None
    ) -> None:
        ending = {"status": status, "reason": str(reason), "exit_status": exit_status}
        self._finished[name] = record.model_copy(update={**ending, "finished_at": self._now()})

    def _report(self, plan: CronPlan, before: dict[str, CronState]) -> None:
        for name, record in plan.reports:
            old, new = before.get(name), plan.states.get(name)
            has_recovered = bool(old and old.problem and new and not new.problem)
            is_routine = record.status == CronStatus.SUCCEEDED and not has_recovered
            self._observer.on_cron_event(name, _describe_run(record), is_routine=is_routine)

    def _describe_job(self, job: CronSpec) -> CronJobView:
        state = self._store.desired.cron.get(job.name) or CronState(
            schedule=job.schedule, timezone=job.timezone, handled_until=self._now()
        )
        last_run = self._running[job.name][0] if job.name in self._running else state.last_run

        return CronJobView(
            name=job.name,
            schedule=job.schedule,
            timezone=job.timezone,
            command=job.command,
            timeout=job.timeout or None,
            next_time=_format_optional(state.next_time),
            last_run=_describe_run(last_run) if last_run else None,
            last_success=_format_optional(state.last_success),
            problem=_describe_run(state.problem) if state.problem else None,
        )


def _format_optional(time: datetime | None) -> str | None:
    return format_timestamp(time) if time else None


def _describe_run(record: CronRecord) -> CronRunView:
    return CronRunView(
        status=str(record.status),
        time=format_timestamp(record.time),
        reason=record.reason,
        count=record.count,
        until=_format_optional(record.until),
        manual=record.is_manual,
        version=record.version,
        job=record.job,
        exit_status=record.exit_status,
        finished_at=_format_optional(record.finished_at),
    )
