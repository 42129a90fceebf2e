"""Refuses a rollback that gives several replicas to a version that has run alone. No I/O."""

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.service_spec import WEB, ServiceVersion, get_spec
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.replica_count import compute_replica_count
from loadbalancer.fleet.single_writers import Writers, add_limits, is_multiplied, make_scale_command
from loadbalancer.platform.state.desired import DesiredService


def refuse_multiplied_writers(
    replica_set: ReplicaSet, desired: DesiredService, target: ServiceVersion
) -> None:
    """Raise `ConflictError` if a rollback to `target` would multiply one of its marked single writers."""
    writers = list_rollback_writers(replica_set, desired, target)
    marked = desired.single_writers.get(target.number, ())
    names = [name for name in marked if name in writers and _can_scale(replica_set, desired, name)]
    if not names:
        return

    replicas = " and ".join(f"{writers[name].peak} {name} replicas" for name in names)
    problem = Problem(
        f"nothing was rolled back: version {target.number} ran alone with stop-first, and could lose writes "
        f"with the {replicas} that a rollback keeps",
        Remedy("before you roll back, run", make_scale_command(replica_set.name, names)),
    )
    raise ConflictError(problem, code=ErrorCode.SINGLE_WRITER)


def list_rollback_writers(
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
    """Return whether `scale` can set a lasting count now. If it cannot, a refusal would leave no way back."""
    spec = get_spec(desired.current_version)
    if process == WEB and (spec.upstream or replica_set.options.scaling is not None):
        return False
    return process in spec.process_types
