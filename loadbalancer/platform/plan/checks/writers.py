"""Finds the changes after which two instances write to data that may allow only one. No I/O.

`fleet.single_writers` has the rule, because `/add` needs it too.
"""

from collections.abc import Iterator, Sequence

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.service_spec import WEB, ServiceSpec, ServiceVersion, get_spec
from loadbalancer.config.settings import Settings
from loadbalancer.config.values.validators import parse_size
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.model.update_order import demands_stop_first, describe_two_writers, list_declared_data
from loadbalancer.fleet.replica_count import compute_replica_count
from loadbalancer.fleet.single_writers import (
    IF_SINGLE_WRITER,
    Writers,
    add_limits,
    advise_on_writers,
    check_scaled_writers,
    is_multiplied,
    make_scale_command,
    observe_writers,
)
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.facts import RunningService, Switch
from loadbalancer.platform.state.desired import DesiredService


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    if (settings := plan.facts.settings.get(edit.name)) is not None:
        yield from check_settings(edit.name, settings, plan.facts.running.get(edit.name))


def check_settings(name: str, settings: Settings, service: RunningService | None) -> Iterator[Finding]:
    """Yield the findings that apply once a service, which may be new, has `settings`."""
    spec = settings.service_spec()
    replica_set = service.replica_set if service else None

    count = settings.replicas
    if replica_set is not None and replica_set.size and count == replica_set.options.replicas:
        count = replica_set.size  # A count from `scale` stays.

    if count == 1 and (paths := _list_web_data(spec, settings.persist, replica_set)):
        if settings.update_order is None:
            yield _describe_overlap(name, paths)
        if settings.update_order != "start-first" and parse_size(settings.max_memory_restart):
            text = (
                "visitors will wait during each restart for max-memory-restart, because the only replica has "
                "data and stops first"
            )
            remedy = 'if the program supports two writers, as SQLite does, set update-order to "start-first"'
            yield Finding(Kind.NOTICE, name, text, [remedy])

    for process, new in _list_configured_writers(settings, spec, count, service).items():
        old = None
        if service is not None and process in service.spec.process_types:
            old = observe_writers(service.replica_set, process)

        if demands_stop_first(spec, process, settings.start_first_types) and is_multiplied(old, new):
            yield _describe_multiplication(name, process, new)


def _list_configured_writers(
    settings: Settings, spec: ServiceSpec, web_count: int, service: RunningService | None
) -> dict[str, Writers]:
    writers = {}
    if service is not None and service.desired.runnable_number is not None:
        counts = service.desired.apply_worker_counts(spec).worker_counts
        writers = {process: Writers(count) for process, count in counts.items()}
        if spec.has_web:
            writers[WEB] = Writers(web_count)

    if settings.target_concurrency:
        writers[WEB] = Writers(web_count, settings.min_replicas, settings.max_replicas)
    return writers


def _describe_multiplication(name: str, process: str, writers: Writers) -> Finding:
    if writers.is_autoscaled:
        text = f"autoscaling can run up to {writers.peak} web replicas at once, despite stop-first"
        return Finding(Kind.SHARES_DATA, name, text, [advise_on_writers(name, process, writers)])

    text = f"one {process} replica ran alone with stop-first, but {writers.replicas} will run at once"
    return Finding(Kind.SHARES_DATA, name, text, [f"{IF_SINGLE_WRITER}, set replicas to 1"])


def check_scaling(plan: ChangePlan) -> Iterator[Finding]:
    for name, change in plan.request.replicas.items():
        if (service := plan.facts.running.get(name)) is not None:
            for process, count in change.counts.items():
                yield from check_scaled_writers(service.replica_set, process, count)


def check_switch(switch: Switch) -> Iterator[Finding]:
    replica_set = switch.service.replica_set
    orders = switch.running.spec.update_order, switch.target.spec.update_order
    has_order = WEB in replica_set.options.start_first or "stop-first" in orders
    if has_order or replica_set.size != 1 or not switch.replaces_replicas:
        return

    if paths := _list_web_data(switch.next_mounts, replica_set.options.persistent_paths, replica_set):
        yield _describe_overlap(switch.name, paths)


def refuse_rollback(switch: Switch) -> Sequence[Finding]:
    """Raise `ConflictError` if a rollback would multiply one of its target's marked single writers."""
    replica_set, desired, target = switch.service.replica_set, switch.service.desired, switch.target

    writers = _list_rollback_writers(replica_set, desired, target)
    marked = desired.single_writers.get(target.number, ())
    names = [name for name in marked if name in writers and _can_scale(replica_set, desired, name)]
    if not names:
        return ()

    replicas = " and ".join(f"{writers[name].peak} {name} replicas" for name in names)
    problem = Problem(
        f"nothing was rolled back: version {target.number} ran alone with stop-first, and could lose writes "
        f"with the {replicas} that a rollback keeps",
        Remedy("before you roll back, run", make_scale_command(replica_set.name, names)),
    )
    raise ConflictError(problem, code=ErrorCode.SINGLE_WRITER)


def check_rollback(switch: Switch) -> Iterator[Finding]:
    """Yield a warning for each `stop-first` process type of the target that gets several replicas."""
    replica_set, target = switch.service.replica_set, switch.target

    for process, writers in _list_rollback_writers(replica_set, switch.service.desired, target).items():
        if demands_stop_first(target.spec, process, replica_set.options.start_first):
            cause = "autoscaling can give it" if writers.is_autoscaled else "the rollback gives it"
            text = (
                f"version {target.number} has stop-first, but {cause} {writers.peak} {process} replicas at "
                "once"
            )
            yield Finding(
                Kind.SHARES_DATA, switch.name, text, [advise_on_writers(switch.name, process, writers)]
            )


def _list_rollback_writers(
    replica_set: ReplicaSet, desired: DesiredService, target: ServiceVersion
) -> dict[str, Writers]:
    """Return the process types that a rollback to `target` would multiply, had they run alone in it."""
    current = desired.current_version
    if current is None or current.shares_replicas_with(target):
        return {}

    writers = {
        process.name: Writers(desired.worker_counts.get(process.name, process.replicas))
        for process in target.spec.processes
    }
    if target.spec.has_web and not target.spec.upstream:
        # The count of a deployment that has just ended, or of a running `scale`, may not be in effect yet.
        running = sum(replica.should_run for replica in replica_set.replicas)
        count = max(running, compute_replica_count(desired, replica_set.options))
        writers[WEB] = add_limits(replica_set, WEB, count)

    return {process: new for process, new in writers.items() if is_multiplied(Writers(1), new)}


def _can_scale(replica_set: ReplicaSet, desired: DesiredService, process: str) -> bool:
    """Return whether `scale` can set a lasting count now. If not, nothing could lift a refusal."""
    spec = get_spec(desired.current_version)
    if process == WEB and (spec.upstream or replica_set.options.scaling is not None):
        return False
    return process in spec.process_types


def _list_web_data(spec: ServiceSpec, persist: Sequence[str], replica_set: ReplicaSet | None) -> list[str]:
    """Return the persistent paths and the volumes to which a web replica of `spec` writes."""
    replicas = replica_set.replicas if replica_set else []
    instances = [instance for replica in replicas for instance in replica.instances]
    return list_declared_data(spec, persist, instances) if spec.has_web else []


def _describe_overlap(name: str, paths: Sequence[str]) -> Finding:
    problem = describe_two_writers(paths)
    return Finding(Kind.SHARES_DATA, name, problem.summary, problem.remedies)
