"""The responses about jobs and cron jobs."""

from typing import NotRequired

from typing_extensions import TypedDict

ENDED_WORK_HEADER = "X-LB-Ended-Work"
"""The response header with the query for `/lb/ended-work` that selects what the request may end."""


class JobState(TypedDict):
    """The admin API's view of a job. It leaves out the command, which may contain secrets.

    Args:
        state: A `JobStatus` value.
        lines: The number of output lines so far.
        unshared_volumes: The paths at which the job has a new anonymous volume instead of the replicas' data.
            Only the response that starts a job has this field, and only if there are any.
        kept_container: The stopped container with the data that the job has written outside its volumes.
    """

    id: str
    kind: str
    version: int
    state: str
    started: str | None
    finished: str | None
    exit_status: int | None
    reason: str | None
    reason_code: str | None
    lines: int
    unshared_volumes: NotRequired[list[str]]
    kept_container: NotRequired[str]


class JobDetails(JobState):
    """A job with the retained lines of its output, which end at line number `lines`."""

    output: list[str]


class JobList(TypedDict):
    """The running and the most recent jobs, oldest first."""

    jobs: list[JobState]


class CronRunView(TypedDict):
    """A run of a cron job, or `count` times between `time` and `until` at which it did not run. The output of
    a recent run is at `/lb/jobs/JOB`.
    """

    status: str
    time: str
    reason: str
    count: int
    until: str | None
    manual: bool
    version: int | None
    job: str | None
    exit_status: int | None
    finished_at: str | None


class CronJobView(TypedDict):
    """A cron job. `problem` is its latest failure or lost time, or null once a later run has succeeded."""

    name: str
    schedule: str
    timezone: str
    command: str
    timeout: float | None
    next_time: str | None
    last_run: CronRunView | None
    last_success: str | None
    problem: CronRunView | None


class CronJobList(TypedDict):
    """The cron jobs of the current version."""

    jobs: list[CronJobView]


class StartedJob(TypedDict):
    """The ID of the started job. `/lb/jobs/ID` has its state and output."""

    id: str


class EndedWork(TypedDict):
    """A worker that was killed at its stop timeout, or a job that a change has cancelled.

    Args:
        kind: `worker`, or the kind of the job.
        name: The worker's hostname, or the job's ID.
    """

    service: str
    kind: str
    name: str
    message: str


class EndedWorkList(TypedDict):
    """The work that has been ended, oldest first."""

    work: list[EndedWork]
    stopping: list[str]
    """The hostnames of the instances with work that are being stopped, but have not exited yet."""
