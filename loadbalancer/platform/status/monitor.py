"""Collects the inputs for a service's diagnosis, and logs when its status changes."""

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.compose import get_healthcheck_failure, is_waiting_for_user
from loadbalancer.fleet.model.replica import Replica, ReplicaStatus
from loadbalancer.fleet.model.replica_health import (
    ReplicaCondition,
    find_condition,
    get_display_reason,
    is_loading,
    is_unready_after_restart,
    may_fail_open,
)
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.reconcile.planner import ALL_FAILING_REASON
from loadbalancer.fleet.rules.health.unanswered_requests import UnansweredHistory
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.rollback import find_default_target
from loadbalancer.platform.status.crash_suspects import CrashSuspects
from loadbalancer.platform.status.diagnosis import (
    CRASH_LOOP_THRESHOLD,
    CRASH_WINDOW_SECONDS,
    Diagnosis,
    DiagnosisInputs,
    ReplicaProblem,
    ServiceStatus,
    diagnose,
)
from loadbalancer.platform.status.retries import RetryWindow
from loadbalancer.platform.status.routing_failures import RoutingFailureReporter
from loadbalancer.telemetry.counters import Counters, FailedRequest
from loadbalancer.telemetry.rates import LATENCY_WINDOW_SAMPLES, SAMPLES_PER_MINUTE, RateTracker
from loadbalancer.util.clock_and_random import wall_time

STABLE_CHECK_COUNT = 3
"""Number of consecutive status checks that must agree before a problem or a recovery is logged. This keeps
the quick replacement of a replica from being reported as a problem.
"""

UNCHECKED_SECONDS = 2.0
"""How long requests can fail before a status check sees them, if proxy processes must report them first."""

NO_OUTPUT = "no output since the problem began"

_LOG_CODES = {
    ServiceStatus.SERVING: LogCode.SERVICE_SERVING,
    ServiceStatus.ASLEEP: LogCode.SERVICE_ASLEEP,
    ServiceStatus.STARTING: LogCode.SERVICE_STARTING,
    ServiceStatus.PAUSED: LogCode.SERVICE_PAUSED,
    ServiceStatus.MAINTENANCE: LogCode.SERVICE_MAINTENANCE,
    ServiceStatus.BUSY: LogCode.SERVICE_BUSY,
    ServiceStatus.IMPAIRED: LogCode.SERVICE_IMPAIRED,
    ServiceStatus.STOPPED: LogCode.SERVICE_STOPPED,
    ServiceStatus.FAILING: LogCode.SERVICE_FAILING,
    ServiceStatus.DOWN: LogCode.SERVICE_DOWN,
}

log = structlog.get_logger(__name__)


class StatusMonitor:
    """Diagnoses one service from its replicas and traffic, and logs lasting problems and recoveries.

    Args:
        rates: The service's request rates.
        counters: Provides the recent failed requests.
    """

    def __init__(self, service: Service, rates: RateTracker, counters: Counters) -> None:
        self._service = service
        self._pool = service.pool
        self._rates = rates
        self._counters = counters
        self.retries = RetryWindow(counters.retries)
        self.crash_suspects = CrashSuspects(service, counters)
        self._routing_failures = RoutingFailureReporter(service.pool.name, counters)
        self._clock = asyncio.get_running_loop().time

        self._crashes: dict[str, list[float]] = {}
        """Maps each replica's hostname to the event loop times of its recent crashes."""
        self._resolved_failure: FailedRequest | None = None
        """The last request that failed before a replica came up or was replaced. The diagnosis ignores this
        failure, because the new replica may have fixed its cause.
        """

        self._recent_checks: deque[bool] = deque([False] * STABLE_CHECK_COUNT, maxlen=STABLE_CHECK_COUNT)
        """For each of the last `STABLE_CHECK_COUNT` status checks, whether it found a problem."""
        self._healthy_fingerprint: object = None
        """The pair (`ReplicaSet.changed` future, failed request count) at the last status check, or None if a
        recent check found a problem. While the pair is unchanged, the service is assumed to be healthy and
        most checks are skipped.
        """
        self._skipped_checks = 0

        self._problem_since: float | None = None
        """The event loop time at which the current problem began, or None if there is none."""
        self._logged_states: set[tuple[ServiceStatus, bool]] = set()
        """The statuses logged since the service was last healthy, each with whether it had advice."""
        self._is_stopping = False

    def prepare_stop(self) -> None:
        """End the status checks, which would take the replicas that a shutdown stops for a problem."""
        self._is_stopping = True

    def on_replica_event(self, event: str, replica: Replica, reason: str | None = None) -> None:
        """Update a replica's crash history when the replica set reports an event for it. Consecutive failed
        starts count as one crash.
        """
        if event == "hung" or (event == "down" and replica.down_count == 1):
            self._crashes[replica.hostname] = [*self._list_recent_crashes(replica), self._clock()]
            self.crash_suspects.record_crash(replica, reason or "")
        elif event in ("replaced", "gone") or (event == "up" and replica.version != replica.failed_version):
            self._crashes.pop(replica.hostname, None)
        if event in ("up", "replaced") and self._counters.recent_failures:
            self._resolved_failure = self._counters.recent_failures[-1]

    def get_diagnosis(self) -> Diagnosis:
        """Diagnose the service from in-memory state, without reading the logs of any replica.

        `/lb/health` uses this diagnosis. It needs no authentication, so it must not cause calls to the Docker
        Engine.
        """
        return diagnose(self._collect_inputs())

    async def diagnose_with_output(
        self, adjust: Callable[[DiagnosisInputs], DiagnosisInputs] | None = None
    ) -> Diagnosis:
        """Diagnose the service. If the diagnosis names a replica but has no output from it, read that
        replica's output since the problem began, and include its last lines.

        Args:
            adjust: Changes the inputs first, to leave out trouble that the reader knows about.
        """
        inputs = self._collect_inputs()
        if adjust is not None:
            inputs = adjust(inputs)

        diagnosis = diagnose(inputs)
        if diagnosis.output or not diagnosis.affected_replica or inputs.is_external:
            return diagnosis
        since = self._estimate_problem_start() if self._problem_since is None else self._problem_since
        output = await self._service.log_reader.read_log_tail(
            diagnosis.affected_replica, self._clock() - since
        )
        if output is None:
            return diagnosis
        return diagnose(replace(inputs, output=output)) if output else replace(diagnosis, output=NO_OUTPUT)

    def check(self) -> None:
        """Diagnose the service, and log a problem or a recovery once it has lasted for `STABLE_CHECK_COUNT`
        checks.
        """
        if self._is_stopping:
            return

        self._routing_failures.log_new()
        self.crash_suspects.log_new()

        fingerprint = self._pool.replica_set.changed, self._counters.failure_count
        # This is the common case, and skipping it matters with hundreds of services.
        if fingerprint == self._healthy_fingerprint and self._skipped_checks < STABLE_CHECK_COUNT:
            self._skipped_checks += 1
            return

        diagnosis = self.get_diagnosis()

        # A first `up` adds its service before it uploads the code, which is nothing to warn about.
        is_uploading = self._pool.version is None and self._service.configured_spec.awaits_upload
        self._recent_checks.append(_is_problem(diagnosis) and not is_uploading)
        self._healthy_fingerprint = None if any(self._recent_checks) else fingerprint
        self._skipped_checks = 0

        if not any(self._recent_checks):
            self._problem_since = None
        elif self._problem_since is None:
            self._problem_since = self._estimate_problem_start()

        if all(self._recent_checks):
            self._log_problem(diagnosis)
        elif self._logged_states and not any(self._recent_checks):
            self._logged_states.clear()
            fields = self._list_log_fields(diagnosis)
            log.info(f"service is {diagnosis.state.label}", code=_LOG_CODES[diagnosis.state], **fields)

    def _log_problem(self, diagnosis: Diagnosis) -> None:
        """Log a lasting problem, unless it has been logged, or is only that a replica is starting again."""
        restarting = {
            each.hostname for each in self._pool.replica_set.all_replicas if _is_only_restarting(each)
        }
        if restarting:
            other = diagnose(_ignore_restarts(self._collect_inputs(), restarting))
            if _is_problem(other):
                diagnosis = other
            elif diagnosis.state.is_outage:
                diagnosis = replace(diagnosis, hint="")
            else:
                return

        if (key := (diagnosis.state, bool(diagnosis.hint))) not in self._logged_states:
            self._logged_states.add(key)
            fields = self._list_log_fields(diagnosis)
            log.warning(f"service is {diagnosis.state}", code=_LOG_CODES[diagnosis.state], **fields)

    def _list_log_fields(self, diagnosis: Diagnosis) -> dict[str, str]:
        details = {
            "service": self._pool.name,
            "reason": diagnosis.problem,
            "output": diagnosis.output,
            "remedy": diagnosis.hint,
        }
        return {key: text for key, text in details.items() if text}

    def _estimate_problem_start(self) -> float:
        """Return the event loop time at which a new problem began: when the first failed request of the last
        minute arrived, or now if there is none.
        """
        now = wall_time()
        ages = [
            now - failure.at + failure.seconds
            for failure in self._counters.recent_failures
            if now - failure.at < SAMPLES_PER_MINUTE
        ]
        # At a high error rate, the list of failures covers less than the time between two checks.
        is_truncated = len(ages) == self._counters.recent_failures.maxlen
        return self._clock() - max([*ages, UNCHECKED_SECONDS if is_truncated else 0.0])

    def _collect_inputs(self) -> DiagnosisInputs:
        pool, snapshot = self._pool, self._pool.snapshot
        members, spec = pool.replica_set.members(), pool.running_spec
        workers = [worker for worker in pool.replica_set.workers if worker.is_member]
        wait_reasons = {
            ServiceStatus.MAINTENANCE: snapshot.maintenance,
            ServiceStatus.ASLEEP: pool.publisher.asleep and not any(replica.is_in_gap for replica in members),
            ServiceStatus.PAUSED: snapshot.paused,
            ServiceStatus.BUSY: snapshot.busy,
        }

        blocker = self._service.problem or ""
        if blocker == pool.replica_set.problem:
            blocker = ""

        # The plan also exists if only an earlier version has static files.
        has_static_files = snapshot.static is not None and bool(snapshot.static.serving)
        has_web = spec.has_web or not (spec.processes or spec.cron) or has_static_files
        is_stopped = pool.version is not None and bool(spec.processes) and not (has_web or workers)

        return DiagnosisInputs(
            service=pool.name,
            desired=len(members),
            up=len(snapshot.upstreams),
            wait_reason=next((state for state, applies in wait_reasons.items() if applies), None),
            is_frozen=pool.freezer.is_holding_requests,
            blocker=blocker,
            blocker_output="" if pool.version else Reason.from_source(self._service.version_problem).output,
            replica_problems=[
                self._build_problem(replica, reason)
                for replica in members
                if (reason := get_display_reason(replica))
                and (replica.down_count or not replica.is_in_gap)
                and not self._is_returning(replica)
            ],
            traffic=self._rates.get_traffic(),
            recent_traffic=self._rates.get_traffic(LATENCY_WINDOW_SAMPLES),
            status_retries=self._count_status_retries(),
            last_failure=self._find_last_failure(),
            routing_failure=self._routing_failures.find_current(self._service.effective_config.requests),
            can_roll_back=self._may_rollback_help(members),
            worker_problems=[
                ReplicaProblem(
                    worker.hostname,
                    reason,
                    worker.is_recovering or is_waiting_for_user(worker),
                    len(self._list_recent_crashes(worker)),
                    is_waiting_for_user=is_waiting_for_user(worker),
                )
                for worker in workers
                if (reason := get_display_reason(worker)) and not self._is_returning(worker)
            ],
            has_web=has_web,
            is_moved=pool.replica_set.is_moved,
            stopped_process=spec.processes[0].name if is_stopped else "",
            is_external=bool(spec.upstream),
            has_static_files=has_static_files,
            static_problem=self._service.static_files.find_problem(),
            workers_up=sum(worker.serving_instance is not None for worker in workers),
            failing_healthchecks=_list_failing_healthchecks(
                replica for replica in members if replica.is_in_rotation
            ),
            failing_worker_healthchecks=_list_failing_healthchecks(workers),
            suspects=_list_suspects(members),
            is_shared_outage=not spec.upstream and _is_shared_outage(members),
            fail_open=pool.replica_set.options.fail_open,
            may_fail_open=any(may_fail_open(replica) for replica in members),
            is_unready_after_restart=any(
                is_unready_after_restart(replica, replica.instance) for replica in members
            ),
        )

    def _may_rollback_help(self, members: Sequence[Replica]) -> bool:
        desired = self._service.desired
        target = find_default_target(desired)
        if target is None or self._is_rolling_back:
            return False

        # A version that changes only settings keeps its replicas, and their crashes from before it.
        if any(
            self._list_recent_crashes(replica) and replica.failed_version.number != desired.current
            for replica in members
        ):
            return False

        # An external server stays down if the earlier version sends it the same heartbeats. So does one that
        # was ejected before the change, but a further ejection may be due to a shorter list.
        failing = [replica for replica in members if replica.serving_instance is None]
        ejected = [replica for replica in members if replica.is_ejected]
        if all(_has_inherited_ejection(replica) for replica in ejected):
            failing += ejected

        spec = self._pool.running_spec
        down = [origin.url for replica in failing if (origin := spec.get_origin(replica.number))]
        earlier = next((version.spec for version in desired.versions if version.number == target), None)
        if not down or earlier is None or any(url not in earlier.upstream for url in down):
            return True
        return earlier.model_dump(exclude={"upstream"}) != spec.model_dump(exclude={"upstream"})

    @property
    def _is_rolling_back(self) -> bool:
        running = self._service.desired.running
        return running is not None and (running.is_manual_rollback or not running.is_rolling_forward)

    def _is_returning(self, replica: Replica) -> bool:
        """Return whether a replica is starting the current version after another one has failed in it. That
        failure says nothing about this start.
        """
        failed = replica.failed_version
        if failed is None or not replica.down_count or failed.shares_replicas_with(replica.version):
            return False
        return replica.version.number == self._service.desired.current

    def _build_problem(self, replica: Replica, reason: str) -> ReplicaProblem:
        is_out = not replica.is_in_rotation and replica.load is not ReportedLoad.BUSY
        crashes = len(self._list_recent_crashes(replica))
        is_first_start = replica.state is ReplicaStatus.STARTING and not replica.down_count
        return ReplicaProblem(
            replica.hostname, reason, is_out, crashes, is_first_start, is_loading=is_loading(replica)
        )

    def _list_recent_crashes(self, replica: Replica) -> list[float]:
        return [
            crashed_at
            for crashed_at in self._crashes.get(replica.hostname, ())
            if self._clock() - crashed_at < CRASH_WINDOW_SECONDS
        ]

    def _count_status_retries(self) -> int:
        has_traffic = self._rates.get_traffic(LATENCY_WINDOW_SAMPLES).requests > 0
        has_stopped = has_traffic and not self.retries.get_counts(LATENCY_WINDOW_SAMPLES).after_status
        return 0 if has_stopped else self.retries.get_counts().after_status

    def _find_last_failure(self) -> FailedRequest | None:
        failures = self._counters.recent_failures
        if not failures or failures[-1] is self._resolved_failure:
            return None

        # A mistake in a routing file has its own diagnosis, which ends when the file is fixed.
        if self._counters.routing_failures and failures[-1].status == 500 and not failures[-1].replica:
            return None

        recent = self._rates.get_traffic(LATENCY_WINDOW_SAMPLES)
        return None if recent.requests and not recent.errors else failures[-1]


def _is_problem(diagnosis: Diagnosis) -> bool:
    return diagnosis.state.is_outage or diagnosis.state is ServiceStatus.IMPAIRED


def _is_only_restarting(replica: Replica) -> bool:
    """Return whether a replica is restarting, and waits for nothing else, such as a volume or a network."""
    return replica.is_restarting and not any(
        not instance.id or Reason.from_source(instance.problem).code is ReasonCode.NODE_UNREACHABLE
        for instance in replica.live_instances
        if instance.problem and not replica.is_successor(instance)
    )


def _ignore_restarts(inputs: DiagnosisInputs, hostnames: Collection[str]) -> DiagnosisInputs:
    """Return the inputs without the problems of the given replicas, unless they are in a crash loop."""

    def select(problems: Sequence[ReplicaProblem]) -> list[ReplicaProblem]:
        return [
            problem
            for problem in problems
            if problem.hostname not in hostnames or problem.crashes >= CRASH_LOOP_THRESHOLD
        ]

    return replace(
        inputs,
        replica_problems=select(inputs.replica_problems),
        worker_problems=select(inputs.worker_problems),
    )


def _list_failing_healthchecks(replicas: Iterable[Replica]) -> list[ReplicaProblem]:
    return [
        ReplicaProblem(replica.hostname, get_healthcheck_failure(replica), is_out_of_rotation=False)
        for replica in replicas
        if get_healthcheck_failure(replica)
    ]


def _has_inherited_ejection(replica: Replica) -> bool:
    instance = replica.serving_instance
    return instance is not None and instance.health.has_inherited_ejection


def _list_suspects(members: Iterable[Replica]) -> list[ReplicaProblem]:
    suspects = []
    for replica in members:
        instance = replica.serving_instance
        if instance is None:
            continue

        condition = find_condition(replica)
        if condition is ReplicaCondition.UNHEALTHY:
            reason = Reason(instance.problem, Reason.from_source(instance.health.probe_history.reason).code)
        elif condition is ReplicaCondition.STUCK:
            reason = Reason(_describe_stuck(instance.health.unanswered), ReasonCode.STUCK)
        else:
            continue
        suspects.append(ReplicaProblem(replica.hostname, reason, is_out_of_rotation=False))
    return suspects


def _describe_stuck(history: UnansweredHistory) -> str:
    if not history.stands_out:
        return "it is on probation, because it completes no request"

    own, others = history.own.overdue_rate, history.others.overdue_rate
    return f"it has left {own} unanswered, and the other replicas {others}"


def _is_shared_outage(members: Sequence[Replica]) -> bool:
    """Return whether all running replicas are spared, or will be if they stay unready."""
    are_spared = [
        instance.health.outage is not None
        and (may_fail_open(replica) or instance.problem == ALL_FAILING_REASON)
        for replica in members
        if (instance := replica.serving_instance) is not None
    ]
    return len(members) > 1 and bool(are_spared) and all(are_spared)
