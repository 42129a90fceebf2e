"""Carries out `max-memory-restart`: samples a service's replicas, and restarts those that have grown too
large. `fleet.rules.memory_limit` chooses the replica, and `memory_waits` finds its unfinished work.

The old instance gets time to finish its work, and a hot restart of the load balancer waits until it has
stopped. If the load balancer crashes, the next one continues to wait for a worker's container. A later edit
of the timeouts cannot extend a wait that has begun. A deployment shortens the wait for a worker to
`stop-timeout`, but only after the new version has passed its page check. `loadbalancer restart` never
shortens it.
"""

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import Problem, Remedies
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.values.validators import format_memory, parse_size
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import PoolPhase
from loadbalancer.fleet.rules.memory_limit import MemoryHistory, ReplicaMemory, choose_restart
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.control import memory_waits
from loadbalancer.platform.control.container_facts import find_data_loss
from loadbalancer.platform.control.data_facts import note_folder_data
from loadbalancer.platform.service.core import Service
from loadbalancer.util.backoff import backoff_delays
from loadbalancer.util.tasks import BackgroundTasks, SupervisedTask

_SAMPLE_SECONDS = 7.0
"""Each sample costs the Docker Engine a few milliseconds of CPU time for each container."""

_STEP_SECONDS = 1.0
"""How soon a new instance gets its first sample, and how soon one restart follows another."""

_MAX_MISSED_SAMPLES = 3
"""After this many samples in a row without a result, `status` says that a replica cannot be measured."""

_RETRY_SECONDS = (30.0, 600.0)
"""The first and the longest delay after a restart that has failed or was refused."""

_FREQUENT_RESTARTS_SECONDS = 120.0
"""How long `status` warns after the restart of an instance that passed the limit during its warm-up."""

_KILL_WARNING_SECONDS = 600.0
"""How long `status` warns after a restart has killed an instance."""

_BRIEF_STOP_SECONDS = 3.0
"""A worker that exits within this time has had no job worth a line in `status`."""

log = structlog.get_logger(__name__)


class _Warning(NamedTuple):
    """Why the option does not protect a replica, or what its restart waits for or has cost."""

    code: LogCode
    title: str
    problem: str
    remedy: str


@dataclass(slots=True)
class _InstanceRecord:
    """The samples of one serving instance, and the outcome of the last attempt to restart it."""

    history: MemoryHistory | None = None
    missed_samples: int = 0
    warning: _Warning | None = None
    due: ReplicaMemory | None = None
    """The sample that has decided on a restart, while that waits for a moment without a long request."""
    quiet_since: float = 0.0
    """When that decision was made, or a long request was last seen after it."""
    retry_at: float = 0.0
    delays: Iterator[float] = field(default_factory=lambda: backoff_delays(*_RETRY_SECONDS))


class MemoryRestarter:
    """Restarts the replicas of one service that exceed their limit. Without a limit, it samples nothing."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._replica_set = service.pool.replica_set
        self._log = log.bind(service=service.name) if service.name else log
        self._clock = asyncio.get_running_loop().time

        self._records: dict[Instance, _InstanceRecord] = {}
        self._sampled_at = -math.inf
        self._restarted: dict[ReplicaIdentity, Instance] = {}
        """The instances that were restarted, each until its successor has been sampled."""
        self._kills: dict[str, tuple[float, _Warning]] = {}
        """The time of the last kill in each process type, and the warning about it."""
        self._frequent_until: dict[str, float] = {}
        """The time until which the restarts of each process type are reported as frequent."""
        self._config: ServiceConfig | None = None
        """The configuration with which the earlier attempts were made."""
        self._postponements = 0
        self._logged: set[tuple[str, LogCode]] = set()

        # A restart has its own task, so that sampling continues while a worker finishes a long job.
        self._loop = SupervisedTask(self._run, "memory sampling")
        self._tasks = BackgroundTasks(LoadBalancerError)
        self._restart_tasks: dict[Instance, asyncio.Task[None]] = {}

    def start(self) -> None:
        self._replica_set.observers.append(self)
        self._loop.start()

    async def close(self) -> None:
        await self._loop.stop()
        await self._tasks.cancel()

    @contextmanager
    def postpone(self) -> Iterator[None]:
        """Begin no restart until the end of the block."""
        self._postponements += 1
        try:
            yield
        finally:
            self._postponements -= 1

    def on_replica_event(self, event: str, replica: Replica, reason: str | None = None) -> None:
        """Remember a kill for `status`. Implements `ReplicaObserver`."""
        if event == "killed":
            title = f"{replica.hostname} was killed in a memory restart"
            problem = Problem(
                Reason.from_source(reason or "").wrap(f"{replica.hostname} got SIGKILL: ").summary
            )
            warning = _Warning(LogCode.REPLICA_KILLED, title, problem.summary, Remedies(*problem.remedies))
            self._kills[replica.identity.process] = self._clock(), warning

    # Sampling

    async def _run(self) -> None:
        while True:
            if not self._is_enabled():
                self._records.clear()
                await self._replica_set.wait_until(self._is_enabled)

            self._reset_after_change()

            has_new_instance = any(instance not in self._records for instance in self._find_limits())
            if has_new_instance or self._clock() - self._sampled_at >= _SAMPLE_SECONDS:
                await self._sample()
                self._log_new_warnings()

            self._start_next_restart()
            await asyncio.sleep(_STEP_SECONDS)

    def _reset_after_change(self) -> None:
        """Forget the earlier attempts after an edit or a deployment, because that may be their remedy."""
        config = self._service.effective_config.stored
        if config == self._config and not self._service.deployer.is_running:
            return

        self._config = config
        self._frequent_until.clear()
        for instance, record in self._records.items():
            self._records[instance] = _InstanceRecord(record.history, record.missed_samples)

    def _is_enabled(self) -> bool:
        config = self._service.effective_config
        limits = (config.operation.max_memory_restart, *config.stored.worker_memory_restart.values())
        return any(map(parse_size, limits))

    def _find_limits(self) -> dict[Instance, int]:
        """Return the limit in bytes of each serving instance that has one."""
        config = self._service.effective_config
        default = parse_size(config.operation.max_memory_restart)
        own = {process: parse_size(text) for process, text in config.stored.worker_memory_restart.items()}

        limits = {}
        for replica in self._replica_set.all_members():
            instance = replica.serving_instance
            limit = own.get(replica.identity.process, default)
            if limit and instance is not None and instance.origin is None:
                limits[instance] = limit
        return limits

    async def _sample(self) -> None:
        limits = self._find_limits()
        sizes = await self._service.pool.resources.measure_memory() if limits else {}
        self._sampled_at = self._clock()
        self._records = {instance: self._records.get(instance) or _InstanceRecord() for instance in limits}

        for instance, record in self._records.items():
            if (size := sizes.get(instance)) is None:
                record.missed_samples += 1
                continue

            age = self._sampled_at - instance.serving_since
            history = record.history or self._begin_history(instance, size, age)
            record.history = history.add_sample(size, limits[instance], age)
            record.missed_samples = 0
            if size <= limits[instance]:
                record.warning = None

    def _begin_history(self, instance: Instance, size: int, age: float) -> MemoryHistory:
        if self._restarted.get(instance.identity, instance) is not instance:
            del self._restarted[instance.identity]
            return MemoryHistory(size, size, is_complete=True, follows_restart=True)

        # The age of an adopted instance counts only from its adoption.
        return MemoryHistory(size, size, is_complete=age < 2 * _SAMPLE_SECONDS and not instance.is_adopted)

    def _describe_replicas(self) -> dict[Instance, ReplicaMemory]:
        """Return the serving instances whose size is known from the latest sample."""
        measured = {}
        for instance, limit in self._find_limits().items():
            record = self._records.get(instance)
            if record is not None and record.history is not None and not record.missed_samples:
                identity = instance.identity
                measured[instance] = ReplicaMemory(identity.hostname, identity.process, limit, record.history)
        return measured

    # Restarts

    def _start_next_restart(self) -> None:
        # The size of a successor that has no sample yet may show that further restarts are futile.
        if any(instance not in self._records for instance in self._find_limits()):
            return

        # Restarts run one at a time, except that a worker which is finishing its job delays no other.
        self._restart_tasks = {old: task for old, task in self._restart_tasks.items() if not task.done()}
        if not all(old.is_finishing_job for old in self._restart_tasks):
            return

        waiting, now = self._list_waiting(), self._clock()
        measured = self._describe_replicas()
        for instance in measured:
            record = self._records[instance]
            if (due := record.due) is None:
                continue

            if memory_waits.has_long_request(self._service, instance, now):
                record.quiet_since = now
            is_quiet = now - record.quiet_since >= memory_waits.QUIET_SECONDS
            if due.hostname not in waiting and (is_quiet or not self._would_block_visitors(instance)):
                self._start_restart(instance, due)
                return
            waiting.add(due.hostname)

        chosen = choose_restart([*measured.values()], waiting)
        for instance, memory in measured.items():
            if memory is not chosen:
                continue

            # The request that has caused the excess may be young. At a later step, it counts as long.
            if self._would_block_visitors(instance):
                record = self._records[instance]
                record.due, record.quiet_since = memory, now
            else:
                self._start_restart(instance, memory)

    def _would_block_visitors(self, instance: Instance) -> bool:
        replica = self._replica_set.get_member(instance.identity.hostname, or_worker=True)
        return memory_waits.plan_restart(self._service, replica, instance).causes_downtime

    def _start_restart(self, instance: Instance, memory: ReplicaMemory) -> None:
        restart = self._restart(instance, memory, self._records[instance])
        self._restart_tasks[instance] = self._tasks.start(restart, "memory restart")

    def _list_waiting(self) -> set[str]:
        """Return the hostnames of the replicas that must not be restarted now."""
        members = self._replica_set.all_members()
        is_open = self._replica_set.phase is PoolPhase.OPEN
        is_copying = self._postponements or self._replica_set.quiesced_by
        absent = [
            replica
            for replica in members
            if replica.serving_instance is None and not any(old.is_finishing_job for old in replica.instances)
        ]
        is_replacing = any(replica.successor_version is not None for replica in members) or any(
            replica.is_in_gap for replica in absent
        )
        if not is_open or is_copying or is_replacing or self._service.deployer.is_running:
            return {replica.hostname for replica in members}

        # A replica that is down delays only its own process type, because a crash loop may never end.
        incomplete = {replica.identity.process for replica in absent}
        waiting = {
            replica.hostname
            for replica in members
            if replica.identity.process in incomplete or _has_previous_instance(replica)
        }

        for instance, record in self._records.items():
            if self._clock() < record.retry_at or memory_waits.runs_command(self._service, instance):
                waiting.add(instance.identity.hostname)
        return waiting

    async def _restart(self, instance: Instance, memory: ReplicaMemory, record: _InstanceRecord) -> None:
        hostname = memory.hostname
        replica = self._replica_set.get_member(hostname, or_worker=True)
        excess = _describe_excess(memory.history.size, memory.limit)

        if replica.is_worker and instance.node and not memory_waits.has_stop_timeout(self._service, instance):
            warning = _Warning(
                LogCode.MEMORY_RESTART_REFUSED,
                f"a restart of {hostname} could interrupt a job",
                f"{hostname} uses {excess}, but is not restarted: a Swarm cannot extend its stop timeout",
                f"set stop-timeout in the table of the process type {memory.process}, above its longest job",
            )
            self._retry_later(record, warning)
            return

        await instance.check_data()
        await note_folder_data(self._service)
        if loss := await find_data_loss(self._service, instance):
            warning = _Warning(
                LogCode.MEMORY_RESTART_REFUSED,
                f"a restart of {hostname} could discard data",
                f"{hostname} uses {excess}, but is not restarted: {loss.summary}",
                Remedies(*loss.remedies),
            )
            self._retry_later(record, warning)
            return

        # Looking into a container takes a while, in which something else may have begun.
        if not replica.is_served_by(instance) or hostname in self._list_waiting():
            return

        restart = memory_waits.plan_restart(self._service, replica, instance)
        if restart.causes_downtime and memory_waits.has_long_request(self._service, instance, self._clock()):
            return

        self._restarted[instance.identity] = instance
        try:
            with instance.moving(Reason(f"it used {excess}", ReasonCode.MAX_MEMORY_RESTART)):
                await self._service.pool.restart_unattended(instance, restart)
        except BackendError as error:
            warning = _Warning(
                LogCode.MEMORY_RESTART_FAILED,
                f"{hostname} could not be restarted, and keeps running",
                f"{hostname} uses {excess}, but its successor failed: {Reason.from_source(error).summary}",
                "fix what keeps a new replica from starting; the restart is retried automatically",
            )
            self._retry_later(record, warning)
            return

        # The samples of a slow warm-up look like those of a fast leak, so only the user can tell which it is.
        if memory.history.warm_up_size:
            self._frequent_until[memory.process] = self._clock() + _FREQUENT_RESTARTS_SECONDS

    def _retry_later(self, record: _InstanceRecord, warning: _Warning) -> None:
        record.warning, record.due = warning, None
        record.retry_at = self._clock() + next(record.delays)

    # Warnings

    def find_warnings(self) -> dict[tuple[str, LogCode], _Warning]:
        """Return what `status` says about the option, once for each process type and cause."""
        warnings = {
            (process, warning.code): warning
            for process, (at, warning) in self._kills.items()
            if self._clock() - at < _KILL_WARNING_SECONDS
        }

        # A deployment brings its own limit, which need not suit the instances that it replaces.
        if not self._is_enabled() or self._service.deployer.is_running:
            return warnings

        measured = self._describe_replicas()
        for replica in self._replica_set.all_members():
            if wait := self._describe_wait(replica, measured):
                title = f"the memory restart of {replica.hostname} is waiting"
                remedy = Remedies("wait, because the restart continues by itself", *wait.remedies)
                warning = _Warning(LogCode.MEMORY_RESTART_WAITING, title, wait.summary, remedy)
                warnings.setdefault((replica.identity.process, warning.code), warning)

        for instance, limit in self._find_limits().items():
            record = self._records.get(instance)
            if record and (found := _find_warning(instance, limit, record, measured.get(instance))):
                warnings.setdefault((instance.identity.process, found.code), found)

        of_service = f" of {self._service.name}" if self._service.name else ""
        for process, until in self._frequent_until.items():
            if self._clock() < until:
                warnings[process, LogCode.MEMORY_RESTARTS_FREQUENT] = _Warning(
                    LogCode.MEMORY_RESTARTS_FREQUENT,
                    f"max-memory-restart keeps restarting the {process} replicas{of_service}",
                    "a replica exceeded max-memory-restart again within a minute of its restart",
                    "raise max-memory-restart if the program needs that much memory; otherwise, fix its leak",
                )
        return warnings

    def _describe_wait(self, replica: Replica, measured: dict[Instance, ReplicaMemory]) -> Problem | None:
        """Return what the restart of a replica is waiting for, or None for nothing or another restart."""
        service, name, now = self._service, replica.hostname, self._clock()

        for old in replica.instances:
            if (restart := old.unattended_stop) is None:
                continue
            if replica.is_worker and now - (restart.signaled_at or now) >= _BRIEF_STOP_SECONDS:
                limit = (
                    f"{restart.stop_timeout / 60:g} minutes" if restart.stop_timeout else "its stop-timeout"
                )
                return Problem(
                    f"{name} has exceeded max-memory-restart, and has up to {limit} to finish its job"
                )
            if memory_waits.has_long_request(service, old, now):
                return Problem(f"the old instance of {name} is finishing a long request")

        instance = replica.serving_instance
        if instance is None or (memory := measured.get(instance)) is None:
            return None

        record = self._records[instance]
        if record.due is None and choose_restart([memory]) is None:
            return None

        if memory_waits.runs_command(service, instance):
            return Problem(f"a command of `exec` is running in {name}")
        if record.due is not None and now - record.quiet_since < memory_waits.QUIET_SECONDS:
            return Problem(
                f"{name} must stop first and no other replica serves, so its long requests must end first",
                "if the wait never ends, and the program supports two writers, run a second replica",
            )
        if self._postponements:
            return Problem("a backup is running")

        down = [other.hostname for other in self._replica_set.select(memory.process) if other.is_recovering]
        return Problem(f"{down[0]} is down, and must come up first") if down else None

    def _log_new_warnings(self) -> None:
        warnings = self.find_warnings()
        for key, warning in warnings.items():
            # The event `killed` has a log line of its own.
            if key not in self._logged and warning.code is not LogCode.REPLICA_KILLED:
                self._log.warning(
                    warning.title, code=warning.code, reason=warning.problem, remedy=warning.remedy
                )
        self._logged = set(warnings)


def _has_previous_instance(replica: Replica) -> bool:
    return any(instance.phase is InstancePhase.STOPPING for instance in replica.instances)


def _find_warning(
    instance: Instance, limit: int, record: _InstanceRecord, memory: ReplicaMemory | None
) -> _Warning | None:
    hostname = instance.identity.hostname

    if record.missed_samples >= _MAX_MISSED_SAMPLES:
        return _Warning(
            LogCode.MEMORY_NOT_MEASURED,
            f"max-memory-restart has no effect on {hostname}",
            f"the memory of {hostname} cannot be measured",
            "a process needs /proc, a container needs figures in `docker stats`, "
            "and a node of a Swarm needs a load balancer",
        )

    # No configuration may have such values, but a rollback restores `memory` and keeps this limit.
    if 0 < (hard_limit := instance.version.spec.memory_limit) <= limit:
        return _Warning(
            LogCode.MEMORY_LIMIT_TOO_HIGH,
            f"max-memory-restart has no effect on {hostname}",
            f"{hostname} is killed at {format_memory(hard_limit)}, before it exceeds {format_memory(limit)}",
            "lower max-memory-restart, or raise memory",
        )

    if memory is not None and memory.needs_warning:
        size = memory.history.warm_up_size or memory.history.smallest
        return _Warning(
            LogCode.MEMORY_LIMIT_TOO_LOW,
            f"max-memory-restart is too low for {hostname}",
            f"{hostname} used {_describe_excess(size, limit)}, soon after its start, so it is not restarted",
            "raise max-memory-restart well above that size",
        )

    return record.warning


def _describe_excess(size: int, limit: int) -> str:
    # Rounding up keeps the size from reading the same as the limit.
    return f"{math.ceil(size / 2**20)}m of memory, more than max-memory-restart ({format_memory(limit)})"
