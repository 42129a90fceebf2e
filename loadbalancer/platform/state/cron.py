"""The stored state of cron jobs, and the decisions about which times fire. No I/O.

Each job has a watermark, `handled_until`. Every time up to it has been started or reported, and it is saved
before a command starts. A time therefore fires at most once, whichever load balancer is the leader. The state
changes only when a time is due or a run ends.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from enum import StrEnum
from itertools import islice, takewhile

from pydantic import BaseModel, ConfigDict

from loadbalancer.config.service_spec import CronSpec
from loadbalancer.config.values.cron_schedule import find_next_time, iter_times

MAX_LATENESS = timedelta(seconds=60)
"""How late a job may still start, so that a failover or a quick restart loses no time."""

CLOCK_CORRECTION = timedelta(hours=3)
"""If the clock is set back by more than this, it was wrong, and the schedule continues from the new time, as
in Debian's cron. After a smaller step, the job waits until the clock has caught up.
"""

MAX_COUNTED_TIMES = 1000
"""Missed times are counted up to this number, which bounds the work after a long outage."""


class CronStatus(StrEnum):
    """What became of a cron job's time. The values are public and stored, and include all of `JobStatus`."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    TIMED_OUT = "timed-out"
    CANCELLED = "cancelled"
    INTERRUPTED = "interrupted"
    """The load balancer stopped before it had saved a result."""
    MISSED = "missed"
    """No load balancer could start the job in time."""
    SKIPPED = "skipped"
    """The previous run had not finished."""


class CronRecord(BaseModel):
    """A run of a cron job, or consecutive times at which it did not run.

    Args:
        status: A `CronStatus`. It is a string so that a status from a later release can be read.
        time: When the job was due, or was started manually.
        count: How many times were missed or skipped, up to `MAX_COUNTED_TIMES`. `time` is the first.
        until: The moment up to which those times were missed or skipped.
        reason: A phrase that explains the status. It never includes the command's output.
        job: The ID under which `JobRunner` retains the output.
    """

    model_config = ConfigDict(frozen=True)

    status: str
    time: datetime
    count: int = 1
    until: datetime | None = None
    reason: str = ""
    is_manual: bool = False
    version: int | None = None
    job: str | None = None
    exit_status: int | None = None
    finished_at: datetime | None = None


class CronState(BaseModel):
    """What is stored about one cron job.

    Args:
        schedule: With `timezone`, the schedule to which `handled_until` refers.
        last_run: The most recent run, which may be in progress.
        last_success: When the most recent successful run ended.
        problem: The most recent failure or lost time, until a run that started after it succeeds.
    """

    model_config = ConfigDict(frozen=True)

    schedule: str
    timezone: str
    handled_until: datetime
    last_run: CronRecord | None = None
    last_success: datetime | None = None
    problem: CronRecord | None = None

    @property
    def next_time(self) -> datetime | None:
        """When the job is due next, or None if its schedule has no further time."""
        return find_next_time(self.schedule, self.timezone, self.handled_until)

    def record(self, record: CronRecord) -> "CronState":
        """Return a copy of this state that includes a started or finished run, or lost times."""
        if record.status in (CronStatus.MISSED, CronStatus.SKIPPED):
            return self.model_copy(update={"problem": record})
        if record.status == CronStatus.RUNNING:
            return self.model_copy(update={"last_run": record})
        if record.status != CronStatus.SUCCEEDED:
            return self.model_copy(update={"last_run": record, "problem": record})
        problem = self.problem if self.problem and self.problem.time > record.time else None
        return self.model_copy(
            update={"last_run": record, "last_success": record.finished_at, "problem": problem}
        )


@dataclass(slots=True)
class CronPlan:
    """The result of `plan_cron`.

    Args:
        states: The state to save, by job name.
        starts: The runs to start once that state is saved, by job name.
        reports: The results and lost times to announce, each with its job's name.
    """

    states: dict[str, CronState] = field(default_factory=dict)
    starts: dict[str, CronRecord] = field(default_factory=dict)
    reports: list[tuple[str, CronRecord]] = field(default_factory=list)


def plan_cron(
    jobs: Sequence[CronSpec],
    states: Mapping[str, CronState],
    running: Collection[str],
    finished: Mapping[str, CronRecord],
    now: datetime,
    *,
    may_start: bool = True,
) -> CronPlan:
    """Decide which jobs start now, and which times are lost.

    Args:
        jobs: The cron jobs of the current version.
        states: The saved state, by job name.
        running: The names of the jobs that this load balancer is running.
        finished: The results that are not in `states` yet, by job name.
        may_start: False if no job can start now. Times that can still fire are then left for later.
    """
    until = now if may_start else now - MAX_LATENESS
    plan = CronPlan(reports=[*finished.items()])
    for job in jobs:
        state = _follow_schedule(states.get(job.name), job, now)
        if job.name in finished:
            state = state.record(finished[job.name])

        records = []
        if job.name not in running and state.last_run and state.last_run.status == CronStatus.RUNNING:
            ending = {
                "status": CronStatus.INTERRUPTED,
                "reason": "was interrupted, because the load balancer stopped",
            }
            records.append(state.last_run.model_copy(update=ending))
        if state.next_time is not None and state.next_time <= until:
            records += _handle_due_times(state, now, until, is_running=job.name in running)
            state = state.model_copy(update={"handled_until": until})

        for record in records:
            state = state.record(record)
            if record.status == CronStatus.RUNNING:
                plan.starts[job.name] = record
            else:
                plan.reports.append((job.name, record))
        plan.states[job.name] = state

    return plan


def _follow_schedule(state: CronState | None, job: CronSpec, now: datetime) -> CronState:
    """Return the state with the job's present schedule. A new or changed schedule begins now."""
    if state is None:
        return CronState(schedule=job.schedule, timezone=job.timezone, handled_until=now)
    if state.handled_until > now + CLOCK_CORRECTION:
        state = state.model_copy(update={"handled_until": now})
    if (state.schedule, state.timezone) == (job.schedule, job.timezone):
        return state
    changes = {"schedule": job.schedule, "timezone": job.timezone}
    return state.model_copy(update={**changes, "handled_until": max(now, state.handled_until)})


def _handle_due_times(
    state: CronState, now: datetime, until: datetime, *, is_running: bool
) -> list[CronRecord]:
    """Return records for the times between the watermark and `until`. Only the newest can still run."""
    deadline = max(state.handled_until, now - MAX_LATENESS)
    records = []
    overdue = takewhile(
        lambda time: time <= deadline, iter_times(state.schedule, state.timezone, state.handled_until)
    )
    if missed := [*islice(overdue, MAX_COUNTED_TIMES)]:
        reason = "did not start, because the service was not running or the state could not be saved"
        records.append(
            CronRecord(
                status=CronStatus.MISSED, time=missed[0], count=len(missed), until=deadline, reason=reason
            )
        )

    # Times are at least a minute apart, so `MAX_LATENESS` leaves at most one.
    if (due := find_next_time(state.schedule, state.timezone, deadline)) is None or due > until:
        return records

    if is_running:
        reason = "did not start, because the previous run had not finished"
        return [*records, CronRecord(status=CronStatus.SKIPPED, time=due, until=now, reason=reason)]
    return [*records, CronRecord(status=CronStatus.RUNNING, time=due)]
