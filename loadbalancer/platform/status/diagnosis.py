"""Derives a service's status, its main problem and a suggested fix from the state of its replicas and its
recent traffic. No I/O.

`loadbalancer status`, the dashboard, `/lb/health` and the log all show this diagnosis. Replica output may
contain secrets, so it is kept in a separate field that `/lb/health` omits.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from http import HTTPStatus

from loadbalancer.api.commands import Command
from loadbalancer.api.problems import Remedies, Remedy
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.status.remedies import find_remedy
from loadbalancer.telemetry.counters import FailedRequest, RoutingFailure
from loadbalancer.telemetry.rates import LATENCY_WINDOW_SAMPLES, TrafficStats

CRASH_LOOP_THRESHOLD, CRASH_WINDOW_SECONDS = 3, 300
"""A replica that crashes `CRASH_LOOP_THRESHOLD` times within `CRASH_WINDOW_SECONDS` is reported as being in a
crash loop.
"""

MIN_ERROR_COUNT, MIN_ERROR_RATE = 3, 0.05
"""Failed requests are reported as a problem once, within the last minute, they reach both this count and this
fraction of all requests.
"""

MIN_OUTAGE_COUNT, MIN_OUTAGE_RATE = 10, 0.95
"""At this count and fraction of failures in the last few seconds, a service is failing, however many requests
have succeeded earlier in the minute.
"""

MIN_ABANDONED_COUNT, MIN_ABANDONED_RATE = 10, 0.95
"""Recent abandoned requests are reported as a problem at this count and fraction. The fraction is high,
because the clients of a healthy service may abandon most of their long polls.
"""


class ServiceStatus(StrEnum):
    """The overall status of a service."""

    SERVING = "serving"
    ASLEEP = "asleep"
    STARTING = "starting"
    PAUSED = "paused"
    MAINTENANCE = "maintenance"
    BUSY = "busy"
    IMPAIRED = "impaired"
    """The service serves requests, but some fail, a replica is unhealthy, or replicas cannot be replaced."""
    STOPPED = "stopped"
    """The service is scaled to zero replicas, and a request does not wake it."""
    FAILING = "failing"
    """Replicas are in rotation, but most requests fail."""
    DOWN = "down"

    @property
    def label(self) -> str:
        """The wording of the status for use in a sentence such as "the service is in maintenance"."""
        return "in maintenance" if self is ServiceStatus.MAINTENANCE else self.value

    @property
    def is_outage(self) -> bool:
        """Whether the status is `FAILING` or `DOWN`, in which most or all requests fail."""
        return self in (ServiceStatus.FAILING, ServiceStatus.DOWN)


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The status of a service, with its main problem.

    Args:
        state: The overall status.
        problem: What is wrong, or an empty string.
        hint: The suggested fix.
        affected_replica: The hostname of a replica that has the problem, or an empty string.
        output: The last meaningful lines of that replica's output.
        quotes_replica: Whether `problem` quotes that replica's own failure reason.
        is_unhealthy: Whether every web replica in rotation fails the `healthcheck` of its Compose service.
    """

    state: ServiceStatus
    problem: str = ""
    hint: str = ""
    affected_replica: str = ""
    output: str = ""
    quotes_replica: bool = False
    is_unhealthy: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaProblem:
    """A replica that is out of rotation for a known reason, or that crashed recently.

    Args:
        hostname: The replica's hostname.
        reason: The cause, which may include the replica's last output.
        is_out_of_rotation: Whether the replica is currently out of rotation.
        crashes: The number of crashes within `CRASH_WINDOW_SECONDS`.
        is_first_start: Whether the replica is starting, and has never failed.
        is_waiting_for_user: Whether it is a worker that a user has stopped or replaced with Compose.
        is_loading: Whether it has opened its port in its first start, but is not ready yet.
    """

    hostname: str
    reason: str
    is_out_of_rotation: bool = True
    crashes: int = 0
    is_first_start: bool = False
    is_waiting_for_user: bool = False
    is_loading: bool = False

    @property
    def is_still_starting(self) -> bool:
        """Whether a new replica is delayed, loading or without an open port, which is normal at first."""
        normal = (ReasonCode.NOT_STARTED, ReasonCode.NOT_LISTENING, ReasonCode.PORT_UNREACHABLE)
        return self.is_loading or (self.is_first_start and Reason.from_source(self.reason).code in normal)


@dataclass(frozen=True, slots=True)
class DiagnosisInputs:
    """The facts about a service's replicas and traffic from which `diagnose` derives its status.

    Args:
        service: The service name, which is empty for the unnamed service.
        desired: The desired number of replicas.
        up: The number of replicas in rotation.
        wait_reason: Why requests are not forwarded at once (`PAUSED`, `BUSY`, `ASLEEP` or `MAINTENANCE`), or
            None.
        blocker: Why replicas cannot be started or replaced, or an empty string.
        replica_problems: The replicas that have a problem.
        traffic: The request statistics of the last minute.
        last_failure: The last failed request, or None if there is none or requests are succeeding again.
        can_roll_back: Whether an earlier version has served successfully.
        output: The last log lines of the running replica that has the problem, or empty if they were not
            read.
        worker_problems: The workers that have a problem.
        has_web: Whether the service takes requests.
        workers_up: The number of healthy workers.
        has_static_files: Whether the load balancer serves files of the service itself.
        static_problem: Why those files are missing, "" while they are being copied, or None if they are not.
        is_external: Whether the servers run elsewhere, so that `logs` and `add` do not apply.
        blocker_output: The last output of a failed first deployment, which `blocker` describes.
        failing_healthchecks: The web replicas in rotation that fail the `healthcheck` of a Compose service.
        failing_worker_healthchecks: The running workers that do so.
        is_frozen: Whether a freeze is the reason for `PAUSED`.
        is_moved: Whether `backup --move` has stopped the service.
        stopped_process: A process type of a service without a web process, if all its types are scaled to 0.
        recent_traffic: The request statistics of the last few seconds.
        suspects: The replicas that are in rotation although they seem stuck or fail their heartbeats.
        is_shared_outage: Whether all replicas fail their heartbeats, so that only one is replaced.
        fail_open: Whether the option `fail-open` is set.
        may_fail_open: Whether a replica is not ready, but could serve requests under that option.
        status_retries: The retries due to `retry-on` in the last minute, or 0 if they have stopped.
        routing_failure: A recent mistake in the ring file or the policy file, or None.
        is_unready_after_restart: Whether a replica that has served reports "not ready" since its restart.
    """

    service: str = ""
    desired: int = 0
    up: int = 0
    wait_reason: ServiceStatus | None = None
    blocker: str = ""
    replica_problems: Sequence[ReplicaProblem] = ()
    traffic: TrafficStats = field(default_factory=TrafficStats)
    last_failure: FailedRequest | None = None
    can_roll_back: bool = False
    output: str = ""
    worker_problems: Sequence[ReplicaProblem] = ()
    has_web: bool = True
    workers_up: int = 0
    has_static_files: bool = False
    static_problem: str | None = None
    is_external: bool = False
    blocker_output: str = ""
    failing_healthchecks: Sequence[ReplicaProblem] = ()
    failing_worker_healthchecks: Sequence[ReplicaProblem] = ()
    is_frozen: bool = False
    is_moved: bool = False
    stopped_process: str = ""
    recent_traffic: TrafficStats = field(default_factory=TrafficStats)
    suspects: Sequence[ReplicaProblem] = ()
    is_shared_outage: bool = False
    fail_open: bool = False
    may_fail_open: bool = False
    status_retries: int = 0
    routing_failure: RoutingFailure | None = None
    is_unready_after_restart: bool = False

    def suggest(self, goal: str, name: str, *arguments: str) -> Remedy:
        """Return the remedy that runs a command on this service."""
        return Remedy(f"{goal}, run", Command(name, arguments, self.service))


def diagnose(inputs: DiagnosisInputs) -> Diagnosis:
    """Diagnose a service. If it has several problems, the most severe one is reported."""
    diagnosis = _diagnose_processes(inputs)
    if diagnosis.state in (ServiceStatus.SERVING, ServiceStatus.ASLEEP, ServiceStatus.IMPAIRED):
        diagnosis = _diagnose_static_files(inputs) or diagnosis
    if diagnosis.state is ServiceStatus.SERVING:
        diagnosis = _diagnose_healthchecks(inputs) or diagnosis

    if inputs.failing_healthchecks and len(inputs.failing_healthchecks) >= inputs.up:
        return replace(diagnosis, is_unhealthy=True)
    return diagnosis


def _diagnose_static_files(inputs: DiagnosisInputs) -> Diagnosis | None:
    if inputs.static_problem is None:
        return None
    if not inputs.static_problem:
        return Diagnosis(ServiceStatus.STARTING, "its static files are being copied", "wait a moment")

    state = ServiceStatus.IMPAIRED if inputs.up else ServiceStatus.DOWN
    problem = f"its static files cannot be copied: {inputs.static_problem}"
    return Diagnosis(state, problem, "remove the cause, and the copy is retried; or deploy the files again")


def _diagnose_healthchecks(inputs: DiagnosisInputs) -> Diagnosis | None:
    failing = [*inputs.failing_healthchecks, *inputs.failing_worker_healthchecks]
    if not failing:
        return None

    first = failing[0]
    effect = "still gets requests" if inputs.failing_healthchecks else "keeps running"
    message = f"{first.hostname} fails its healthcheck, but {effect}, as under Compose"
    if len(failing) > 1:
        message += f"; {len(failing)} replicas fail it in all"

    hint = "fix what the check reports, or correct `healthcheck` in the Compose file"
    output = Reason.from_source(first.reason).output
    return Diagnosis(ServiceStatus.IMPAIRED, message, hint, first.hostname, output)


def _diagnose_processes(inputs: DiagnosisInputs) -> Diagnosis:
    if inputs.is_moved:
        trouble = "it stays stopped after `backup --move`, until `resume`"
        hint = inputs.suggest("to call off the move", "resume")
        return Diagnosis(ServiceStatus.MAINTENANCE, trouble, hint)
    if inputs.stopped_process and not inputs.blocker:
        hint = inputs.suggest("to start a replica", "scale", f"{inputs.stopped_process}=1")
        return Diagnosis(ServiceStatus.STOPPED, "no replica runs: the service is scaled to 0", hint)

    web = _diagnose_web(inputs) if inputs.has_web or inputs.blocker else Diagnosis(ServiceStatus.SERVING)
    problem = _find_worst_problem(replace(inputs, replica_problems=inputs.worker_problems))
    if problem is None or web.state not in (ServiceStatus.SERVING, ServiceStatus.ASLEEP):
        return web
    state = ServiceStatus.IMPAIRED if inputs.has_web or inputs.workers_up else ServiceStatus.DOWN
    if problem.is_waiting_for_user:
        hint = Remedy("to start it again, run", Command("up"))
        message = f"{problem.hostname} is not running: {problem.reason}"
        return Diagnosis(state, message, hint, problem.hostname, quotes_replica=True)
    return _diagnose_replica(state, "a worker is failing: ", problem, inputs)


def _diagnose_web(inputs: DiagnosisInputs) -> Diagnosis:
    if inputs.wait_reason is ServiceStatus.MAINTENANCE and (inputs.up or not _find_worst_problem(inputs)):
        return Diagnosis(
            ServiceStatus.MAINTENANCE,
            "requests get 503",
            inputs.suggest("to end maintenance mode", "resume"),
        )
    if not inputs.up and inputs.wait_reason is not ServiceStatus.BUSY:
        return _diagnose_no_replicas(inputs)
    if inputs.wait_reason is ServiceStatus.PAUSED and inputs.is_frozen:
        return Diagnosis(
            ServiceStatus.PAUSED,
            "requests are queued while a backup or a new volume gets a copy of its data",
            "wait; the pause ends by itself",
        )
    if inputs.wait_reason is ServiceStatus.PAUSED:
        return Diagnosis(
            ServiceStatus.PAUSED,
            "requests are queued",
            inputs.suggest("to end the pause", "resume"),
        )

    if inputs.wait_reason is ServiceStatus.BUSY:
        return Diagnosis(
            ServiceStatus.BUSY,
            "new requests are queued, because no replica responds to heartbeats; "
            "each has a long request or hangs, and is replaced unless it responds within --response-timeout",
            _suggest_for_overload(inputs),
        )

    request_diagnosis = _diagnose_routing_file(inputs) or _diagnose_requests(inputs)
    if request_diagnosis is not None and request_diagnosis.state is ServiceStatus.FAILING:
        return request_diagnosis

    if inputs.blocker:
        message = f"no replica can be replaced: {inputs.blocker}"
        return Diagnosis(ServiceStatus.IMPAIRED, message, _choose_hint(inputs, inputs.blocker))
    if problem := _find_worst_problem(inputs):
        prefix = (
            f"{inputs.up} of {inputs.desired} replicas are in rotation: "
            if inputs.up < inputs.desired
            else ""
        )
        if sum(other.is_out_of_rotation for other in inputs.replica_problems) >= inputs.desired:
            is_failing_open = inputs.fail_open and inputs.may_fail_open
            effect = "--fail-open sends requests" if is_failing_open else "requests still go"
            prefix = f"no replica is healthy, but {effect} to {inputs.up} of {inputs.desired}: "
        return _explain_outage(_diagnose_replica(ServiceStatus.IMPAIRED, prefix, problem, inputs), inputs)

    if inputs.suspects:
        return _diagnose_replica(ServiceStatus.IMPAIRED, "", inputs.suspects[0], inputs)

    diagnosis = request_diagnosis or _diagnose_abandoned(inputs) or _diagnose_retries(inputs)
    return diagnosis or Diagnosis(ServiceStatus.SERVING)


def _diagnose_no_replicas(inputs: DiagnosisInputs) -> Diagnosis:
    prefix = "no replica is in rotation: "
    if Reason.from_source(inputs.blocker).code is ReasonCode.NOT_STARTED:
        return Diagnosis(
            ServiceStatus.STARTING,
            prefix + inputs.blocker,
            "wait for the image pull and the pre-deploy commands to finish",
        )

    if inputs.blocker:
        hint = _choose_hint(inputs, inputs.blocker, output=inputs.blocker_output)
        reason = Reason.from_source(inputs.blocker)

        # A service that has no version has no replica either, which goes without saying.
        if reason.code is not ReasonCode.AWAITING_DEPLOYMENT:
            reason = reason.wrap(prefix)
        return Diagnosis(
            ServiceStatus.DOWN, reason.summary, hint, output=inputs.blocker_output or reason.output
        )
    if problem := _find_worst_problem(inputs):
        return _explain_outage(_diagnose_replica(ServiceStatus.DOWN, prefix, problem, inputs), inputs)

    if inputs.desired:
        return Diagnosis(ServiceStatus.STARTING, prefix + "the first replicas are starting", "wait a moment")
    if inputs.wait_reason is ServiceStatus.ASLEEP:
        return Diagnosis(ServiceStatus.ASLEEP)
    if inputs.has_static_files:
        return _diagnose_requests(inputs) or Diagnosis(ServiceStatus.SERVING)

    return Diagnosis(
        ServiceStatus.STOPPED,
        prefix + "the service is scaled to 0",
        inputs.suggest("to start a replica", "scale", "1"),
    )


def _explain_outage(diagnosis: Diagnosis, inputs: DiagnosisInputs) -> Diagnosis:
    """Add to the hint what the load balancer does, and could do, while all heartbeats fail."""
    hint = diagnosis.hint
    if inputs.is_shared_outage:
        hint = Remedies(
            hint, "all replicas fail, so look for a shared cause: only one is replaced until that helps"
        )
    if inputs.up:
        return replace(diagnosis, hint=hint)

    # `fail-open` ends when the replicas are restarted, because a new one must first pass a heartbeat.
    could_fail_open = inputs.may_fail_open and not inputs.fail_open
    codes = {Reason.from_source(problem.reason).code for problem in inputs.replica_problems}
    if ReasonCode.HEALTH_CHECK_BAD_STATUS in codes and (could_fail_open or inputs.is_unready_after_restart):
        hint = Remedies(
            hint,
            "to serve the pages that still work, or the application's own maintenance page, set "
            '--heartbeat-status to "200-503"',
        )
    elif could_fail_open:
        hint = Remedies(hint, "to keep serving until the replicas are restarted, set --fail-open")
    return replace(diagnosis, hint=hint)


def _find_worst_problem(inputs: DiagnosisInputs) -> ReplicaProblem | None:
    """Return the replica problem to report, or None. Problems that include replica output are preferred, then
    those with the most crashes.

    A replica that is back in rotation is considered only if it is in a crash loop.
    """
    problems = [
        problem
        for problem in inputs.replica_problems
        if (problem.is_out_of_rotation and not problem.is_still_starting)
        or problem.crashes >= CRASH_LOOP_THRESHOLD
    ]
    return max(
        problems,
        key=lambda problem: (bool(Reason.from_source(problem.reason).output), problem.crashes),
        default=None,
    )


def _diagnose_replica(
    state: ServiceStatus, prefix: str, problem: ReplicaProblem, inputs: DiagnosisInputs
) -> Diagnosis:
    reason = Reason.from_source(problem.reason)
    output = reason.output or inputs.output
    hint = _choose_hint(inputs, reason, problem.hostname, output)
    if problem.crashes >= CRASH_LOOP_THRESHOLD:
        prefix += (
            f"{problem.hostname} has crashed {problem.crashes} times "
            f"in {CRASH_WINDOW_SECONDS // 60} minutes: "
        )
    elif problem.hostname not in reason.summary:
        prefix += f"{problem.hostname}: "
    return Diagnosis(state, reason.wrap(prefix).summary, hint, problem.hostname, output, quotes_replica=True)


def _diagnose_routing_file(inputs: DiagnosisInputs) -> Diagnosis | None:
    failure = inputs.routing_failure
    if failure is None:
        return None

    message = f"routing has failed in {failure.summary}"
    detail = "" if failure.detail == failure.summary else failure.detail
    hint = "fix the file, and restart the load balancer or `apply` its `--config` file"
    return Diagnosis(_classify_traffic(inputs.traffic), message, hint, output=detail)


def _diagnose_requests(inputs: DiagnosisInputs) -> Diagnosis | None:
    """Return a diagnosis of the last minute's failed requests, or None if they have stopped or are below
    `MIN_ERROR_COUNT` or `MIN_ERROR_RATE`.
    """
    traffic, last_failure = inputs.traffic, inputs.last_failure
    period = "minute"

    recent = inputs.recent_traffic
    is_outage = recent.errors >= max(MIN_OUTAGE_COUNT, MIN_OUTAGE_RATE * recent.requests)
    if is_outage and _classify_traffic(traffic) is not ServiceStatus.FAILING:
        traffic, period = recent, f"{LATENCY_WINDOW_SAMPLES} seconds"

    if last_failure is None or traffic.errors < max(MIN_ERROR_COUNT, MIN_ERROR_RATE * traffic.requests):
        return None

    message = f"{traffic.errors} of {traffic.requests} requests failed in the last {period}, the latest"
    if not last_failure.replica and last_failure.status == HTTPStatus.BAD_GATEWAY:
        reason = f"{message} because the authentication service did not respond"
        return Diagnosis(
            _classify_traffic(traffic),
            reason,
            "start the authentication service, or fix --forward-auth; the log has the reason",
        )
    if not last_failure.replica:
        remedies = Remedies(
            _suggest_scale_up(inputs), "or raise --queue-size and --queue-timeout, so that a burst can wait"
        )
        return Diagnosis(ServiceStatus.IMPAIRED, f"{message} because no replica was free", remedies)

    hint = _choose_hint(inputs, "", last_failure.replica, inputs.output)
    if last_failure.status == HTTPStatus.GATEWAY_TIMEOUT:
        hint = Remedies("the replica responds too slowly: check --response-timeout", hint)
    message += f" with {last_failure.status} at {last_failure.replica}"
    return Diagnosis(_classify_traffic(traffic), message, hint, last_failure.replica, inputs.output)


def _diagnose_abandoned(inputs: DiagnosisInputs) -> Diagnosis | None:
    """Return a diagnosis if clients give up on nearly all requests, as they do in an overload."""
    recent = inputs.recent_traffic
    if recent.abandoned < max(MIN_ABANDONED_COUNT, MIN_ABANDONED_RATE * recent.requests):
        return None

    message = (
        f"clients abandoned {recent.abandoned} of the last {recent.requests} requests before the response; "
        "the replicas may be overloaded, or waiting for a dependency"
    )
    return Diagnosis(ServiceStatus.IMPAIRED, message, _suggest_for_overload(inputs))


def _diagnose_retries(inputs: DiagnosisInputs) -> Diagnosis | None:
    """Return a diagnosis if `retry-on` hides so many errors that they would otherwise be reported."""
    retried, requests = inputs.status_retries, inputs.traffic.requests
    if retried < max(MIN_ERROR_COUNT, MIN_ERROR_RATE * requests):
        return None

    message = (
        f"{retried} of {requests} requests got an error from a replica in the last minute, "
        "and --retry-on sent them to another one"
    )
    hint = "read the logs of the servers" if inputs.is_external else inputs.suggest("to see why", "logs")
    return Diagnosis(ServiceStatus.IMPAIRED, message, hint)


def _suggest_for_overload(inputs: DiagnosisInputs) -> str:
    return Remedies(
        _suggest_scale_up(inputs),
        "or set --max-concurrency to what one replica can handle, "
        "with --queue-size and --queue-timeout for the requests that then wait",
    )


def _classify_traffic(traffic: TrafficStats) -> ServiceStatus:
    return ServiceStatus.FAILING if 2 * traffic.errors > traffic.requests else ServiceStatus.IMPAIRED


def _suggest_scale_up(inputs: DiagnosisInputs) -> str:
    if inputs.is_external:
        return "if this persists, add a server to `upstream`"
    return inputs.suggest("to add a replica if this persists", "add", "1")


def _choose_hint(inputs: DiagnosisInputs, message: str, hostname: str = "", output: str = "") -> str:
    reason = Reason.from_source(message)

    # The replica has no output, and an earlier version would wait for the same node.
    if reason.code is ReasonCode.VOLUME_UNAVAILABLE:
        return "take one of the steps above; the replica then starts by itself"

    hint = find_remedy(reason, output)
    if reason.code is ReasonCode.NODE_UNREACHABLE:  # No rollback would help.
        return find_remedy(reason, "")
    if reason.code is ReasonCode.AWAITING_DEPLOYMENT:
        return Remedies(hint, Remedy("deploy again after a fix; in a project, run", Command("up")))
    if not hostname:
        return hint or "check the load balancer's log for details"

    if inputs.is_external:
        hint = "check that the server is running and reachable at its `upstream` URL, and read its log"
    hint = hint or inputs.suggest("to see the replica's output", "logs", "-f", hostname)
    if inputs.can_roll_back:
        return Remedies(hint, inputs.suggest("if the problem started with this version", "rollback"))
    return hint
