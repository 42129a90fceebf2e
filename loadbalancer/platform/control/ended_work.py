"""Remembers the workers that were killed and the jobs that were cancelled, so that a command can name them.

The records outlive their service, because `down` asks for them when that is gone. They are not stored.
"""

import asyncio
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from loadbalancer.api.jobs import EndedWork, EndedWorkList
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.rules.exit_reasons import SIGKILL_EXIT_CODE
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.jobs.runner import Job, JobKind, JobStatus
from loadbalancer.util.clock_and_random import wall_time

MAX_RECORDS = 1000


@dataclass(frozen=True, slots=True)
class _Record:
    time: float
    project: str
    work: EndedWork


class EndedWorkLog:
    """The most recent work that has been ended in any service."""

    def __init__(self, controllers: Mapping[str, ServiceController]) -> None:
        self._controllers = controllers
        self._records: deque[_Record] = deque(maxlen=MAX_RECORDS)

    def watch(self, controller: ServiceController) -> None:
        """Record the work that is ended in a service. Call this before the service opens."""

        def watch_instance(instance: Instance) -> None:
            instance.observe_stop_timeout(partial(self._record_kill, controller))

        def watch_job(job: Job) -> None:
            job.finished.add_done_callback(lambda _: self._record_job(controller, job))

        controller.service.on_instance.append(watch_instance)
        controller.service.jobs.on_job.append(watch_job)

    def select(self, since: float, project: str | None) -> EndedWorkList:
        """Return what has been ended since a Unix time, in one project or in all."""
        recent = [record for record in self._records if record.time >= since]
        ended = [record.work for record in recent if project in (None, record.project)]

        loop_since = asyncio.get_running_loop().time() - (wall_time() - since)
        stopping = [
            instance.identity.hostname
            for controller in self._controllers.values()
            if project in (None, controller.project)
            for instance in _list_working_instances(controller)
            if instance.stopping_since is not None and instance.stopping_since >= loop_since
        ]
        return EndedWorkList(work=ended, stopping=stopping)

    def _record_kill(self, controller: ServiceController, instance: Instance, seconds: float) -> None:
        if not _is_attended_worker(instance):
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
        self._records.append(_Record(wall_time(), controller.project, work))


def _is_attended_worker(instance: Instance) -> bool:
    """Return whether the instance is a worker, other than one that only a memory restart is stopping."""
    restart = instance.unattended_stop
    return instance.identity.is_worker and (restart is None or restart.cut_short.done())


def _list_working_instances(controller: ServiceController) -> list[Instance]:
    """Return the workers, and the containers in which a command of `exec` runs."""
    workers = filter(_is_attended_worker, controller.pool.replica_set.list_instances())
    hosts = [job.runs_in for job in controller.service.jobs.list_instances() if job.version.spec.image]
    return list(dict.fromkeys((*workers, *filter(None, hosts))))


def _was_interrupted(job: Job) -> bool:
    """Return whether a finished job has been ended as a side effect, and not by its own user."""
    if job.status is JobStatus.CANCELLED:
        return job.is_interrupted

    # A command of `exec` dies with its replica's container.
    host = job.request.runs_in
    is_killed = job.finished.result().exit_status == SIGKILL_EXIT_CODE
    return is_killed and host is not None and host.phase is InstancePhase.STOPPING
