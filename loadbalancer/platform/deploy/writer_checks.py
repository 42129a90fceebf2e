"""Refuses or warns when a rollback gives several replicas to a version that may need to run alone. No I/O."""

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.service_spec import WEB, ServiceVersion, get_spec
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.model.update_order import demands_stop_first
from loadbalancer.fleet.replica_count import compute_replica_count
from loadbalancer.fleet.single_writers import (
    IF_SINGLE_WRITER,
    advise_on_autoscaled_writer,
    make_scale_command,
)
from loadbalancer.platform.state.desired import DesiredFleet


def refuse_multiplied_writers(replica_set: ReplicaSet, desired: DesiredFleet, target: ServiceVersion) -> None:
    """Raise `ConflictError` if a rollback to `target` would multiply one of its marked single writers."""
    counts = _count_multiplied(replica_set, desired, target)
    marked = desired.single_writers.get(target.number, ())
    names = [name for name in marked if name in counts and _can_scale(replica_set, desired, name)]
    if not names:
        return

    replicas = " and ".join(f"{counts[name]} {name} replicas" for name in names)
    problem = Problem(
        f"nothing was rolled back: version {target.number} ran alone with stop-first, and could lose writes "
        f"with the {replicas} that a rollback keeps",
        Remedy("before you roll back, run", make_scale_command(replica_set, names)),
    )
    raise ConflictError(problem, code=ErrorCode.SINGLE_WRITER)


def check_rollback_writers(
    replica_set: ReplicaSet, desired: DesiredFleet, target: ServiceVersion
) -> list[PlanNote]:
    """Return a warning for each `stop-first` process type of `target` that gets several replicas."""
    notes = []
    for name, count in _count_multiplied(replica_set, desired, target).items():
        if not demands_stop_first(target.spec, name, replica_set.options.start_first):
            continue

        if name == WEB and replica_set.options.scaling is not None:
            cause = "autoscaling can give it"
            remedy = advise_on_autoscaled_writer(replica_set.options.scaling.min_replicas)
        else:
            cause = "the rollback gives it"
            remedy = Remedy(f"{IF_SINGLE_WRITER}, run", make_scale_command(replica_set, [name]))

        summary = f"version {target.number} has stop-first, but {cause} {count} {name} replicas at once"
        notes.append(make_data_note("", "shares_data", Problem(summary, remedy), is_edited=True))
    return notes


def _count_multiplied(
    replica_set: ReplicaSet, desired: DesiredFleet, target: ServiceVersion
) -> dict[str, int]:
    """Return the count of each process type of which a rollback to `target` can start several replicas."""
    current = desired.current_version
    if current is None or current.shares_replicas_with(target):
        return {}

    counts = {
        process.name: desired.worker_counts.get(process.name, process.replicas)
        for process in target.spec.processes
    }
    if target.spec.has_web and not target.spec.upstream:
        counts[WEB] = _count_web_replicas(replica_set, desired)
    return {name: count for name, count in counts.items() if count > 1}


def _count_web_replicas(replica_set: ReplicaSet, desired: DesiredFleet) -> int:
    options = replica_set.options
    if options.scaling is not None:
        return options.scaling.max_replicas

    # The count of a deployment that has just ended, or of a running `scale`, may not be in effect yet.
    running = sum(replica.should_run for replica in replica_set.replicas)
    return max(running, compute_replica_count(desired, options))


def _can_scale(replica_set: ReplicaSet, desired: DesiredFleet, process: str) -> bool:
    """Return whether `scale` can set a lasting count now. If it cannot, a refusal would leave no way back."""
    spec = get_spec(desired.current_version)
    if process == WEB and (spec.upstream or replica_set.options.scaling is not None):
        return False
    return process in spec.process_types
