"""Stores the state and the output of jobs, so that they can still be listed after a restart."""

import json
from contextlib import suppress

from pydantic import TypeAdapter, ValidationError

from loadbalancer.api.jobs import JobState
from loadbalancer.errors import BackendError
from loadbalancer.platform.jobs.runner import MAX_FINISHED_JOBS, MAX_OUTPUT_LINES, Job, JobRunner, JobStatus
from loadbalancer.platform.logs.archive import LogArchive
from loadbalancer.platform.logs.chunks import OutputFilter, OutputKind
from loadbalancer.platform.logs.recorder import LogRecorder

UNKNOWN_REASON = "was running when the load balancer stopped, so its outcome is unknown"

_JOB_STATE = TypeAdapter(JobState)


class JobHistory:
    """The jobs of a service, including those of earlier runs of the load balancer."""

    def __init__(self, runner: JobRunner, archive: LogArchive, recorder: LogRecorder) -> None:
        self._runner = runner
        self._archive = archive
        self._recorder = recorder

    async def list_jobs(self) -> list[JobState]:
        """Return the running and the most recent jobs, oldest first."""
        earlier = sorted(await self._load(), key=lambda job: job["started"] or "")
        return earlier + [job.describe() for job in self._runner.jobs]

    async def read_job(self, id: str, offset: int) -> tuple[JobState, list[str]] | None:
        """Return a job and its retained output from line `offset` on, or None if it is unknown."""
        state = await self.find(id)
        if (job := self._runner.find(id)) is not None:
            return job.describe(), job.output.read(offset)
        if state is None:
            return None
        selection = OutputFilter(instance=id, kinds=tuple(OutputKind))
        chunks = await self._archive.read_tail(
            await self._archive.take_snapshot(), selection, MAX_OUTPUT_LINES
        )
        output = [line.text for chunk in chunks for line in chunk.lines]
        count = max(state["lines"], len(output))  # An interrupted job's record has no count.
        return {**state, "lines": count}, output[max(offset - (count - len(output)), 0) :]

    async def find(self, id: str) -> JobState | None:
        """Return the state of a job, or None if it is unknown."""
        if (job := self._runner.find(id)) is not None:
            return job.describe()
        return next((state for state in await self._load() if state["id"] == id), None)

    async def _load(self) -> list[JobState]:
        """Return the most recent stored jobs that the runner does not have, up to the limit for both."""
        jobs = []
        records = []
        with suppress(BackendError):  # The archive logs it, and the running jobs can still be listed.
            records = await self._archive.read_jobs()
        for record in records:
            with suppress(ValidationError):  # A later release may have written it.
                jobs.append(_JOB_STATE.validate_json(record))
        earlier = [_mark_interrupted(job) for job in jobs if self._runner.find(job["id"]) is None]
        capacity = MAX_FINISHED_JOBS - sum(job.result is not None for job in self._runner.jobs)
        return earlier[max(len(earlier) - capacity, 0) :]

    def track(self, job: Job) -> None:
        """Save a new job's state now and when it ends, and record its output."""

        def save(_: object = None) -> None:
            self._archive.save_job(job.id, json.dumps(job.describe()))

        def record(_: object) -> None:
            self._recorder.record(job.instance, job.request.kind.value, job.id)

        save()
        job.finished.add_done_callback(save)
        if job.request.attachment is None:
            job.started.add_done_callback(record)


def _mark_interrupted(job: JobState) -> JobState:
    if job["state"] != JobStatus.RUNNING:
        return job
    return {**job, "state": JobStatus.UNKNOWN.value, "reason": UNKNOWN_REASON}
