"""Remembers the workers that were killed and the jobs that were cancelled, so that a command can name them.

The records outlive their service, because `down` asks for them when that is gone. They are not stored.
"""

from collections import deque
from dataclasses import dataclass
from functools import partial

from loadbalancer.api.jobs import EndedWork, EndedWorkList
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.exit_reasons import SIGKILL_EXIT_CODE
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.jobs.runner import Job, JobKind, JobStatus
from loadbalancer.util.clock_and_random import wall_time

MAX_RECORDS = 1000


@dataclass(frozen=True, slots=True)
class _Origin:
    """When and in which project something has happened."""

    time: float
    project: str

    def matches(self, since: float, project: str | None) -> bool:
        return self.time >= since and project in (None, self.project)


@dataclass(frozen=True, slots=True)
class _RemovalObserver:
    """Keeps a service's removed workers in `stopping` until they are gone."""

    controller: ServiceController
    stopping: dict[Replica, _Origin]

    def on_replica_event(self, event: str, replica: Replica, reason: str | None = None) -> None:
        if event == "draining" and replica.is_worker:
            self.stopping[replica] = _Origin(wall_time(), self.controller.project)
        elif event == "gone":
            self.stopping.pop(replica, None)


class EndedWorkLog:
    """The most recent work that has been ended in any service."""

    def __init__(self) -> None:
        self._records: deque[tuple[EndedWork, _Origin]] = deque(maxlen=MAX_RECORDS)
        self._stopping: dict[Replica, _Origin] = {}

    def watch(self, controller: ServiceController) -> None:
        """Record the work that is ended in a service. Call this before the service opens."""

        def watch_instance(instance: Instance) -> None:
            instance.observe_stop_timeout(partial(self._record_kill, controller))

        def watch_job(job: Job) -> None:
            job.finished.add_done_callback(lambda _: self._record_job(controller, job))

        controller.service.on_instance.append(watch_instance)
        controller.service.jobs.on_job.append(watch_job)
        controller.fleet.replica_set.observers.append(_RemovalObserver(controller, self._stopping))

    def select(self, since: float, project: str | None) -> EndedWorkList:
        """Return what has been ended since a Unix time, in one project or in all."""
        ended = [work for work, origin in self._records if origin.matches(since, project)]
        stopping = [replica for replica, origin in self._stopping.items() if origin.matches(since, project)]
        return EndedWorkList(work=ended, stopping=[replica.hostname for replica in stopping])

    def _record_kill(self, controller: ServiceController, instance: Instance, seconds: float) -> None:
        restart = instance.unattended_stop
        is_unattended = restart is not None and not restart.cut_short.done()
        if is_unattended or not instance.identity.is_worker:
            return

        name = instance.identity.hostname
        key = "stop_grace_period" if instance.version.spec.container_template else "stop-timeout"
        message = (
            f"{name} was killed because it had not exited after {seconds:g} s, so a job may be unfinished; "
            f"set {key} above the worker's longest job"
        )
        self._add(controller, "worker", name, message)

    def _record_job(self, controller: ServiceController, job: Job) -> None:
        if not _was_interrupted(job):
            return

        kind = job.request.kind
        subject = f"the cron job {job.request.name}" if kind is JobKind.CRON else "a command"
        self._add(
            controller, kind.value, job.id, f"{subject} ({job.id}) was cancelled before it had finished"
        )

    def _add(self, controller: ServiceController, kind: str, name: str, message: str) -> None:
        work = EndedWork(service=controller.published_entry.name, kind=kind, name=name, message=message)
        self._records.append((work, _Origin(wall_time(), controller.project)))


def _was_interrupted(job: Job) -> bool:
    """Return whether a finished job has been ended as a side effect, and not by its own user."""
    if job.status is JobStatus.CANCELLED:
        return job.is_interrupted

    # A command of `exec` dies with its replica's container.
    host = job.request.runs_in
    is_killed = job.finished.result().exit_status == SIGKILL_EXIT_CODE
    return is_killed and host is not None and host.phase is InstancePhase.STOPPING
