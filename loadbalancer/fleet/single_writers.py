"""Refuses a second replica beside a single writer. No I/O.

A single writer is the only replica of a process type that has declared data, and an explicit `stop-first` or
no web process beside it. Two instances must not open that data, and a second replica would be one of them.
"""

from collections.abc import Sequence

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem
from loadbalancer.config.service_spec import WEB
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.model.update_order import forbids_second_writer, list_declared_data


def list_exclusive_data(replica_set: ReplicaSet, process: str) -> list[str]:
    """Return the paths to which a process type writes as a single writer. Any other type has none."""
    options = replica_set.options
    members = [replica for replica in replica_set.select(process) if replica.is_member]
    spec = members[0].target.spec if members else options.spec

    # After `scale 0`, only the configuration shows how many replicas the program can have.
    if members:
        count = len(members)
    elif process == WEB:
        count = options.scaling.min_replicas if options.scaling else options.size
    else:
        count = worker.replicas if (worker := spec.get_process(process)) else 1

    if count > 1 or process not in spec.process_types:
        return []
    if not forbids_second_writer(spec, process, options.start_first):
        return []

    instances = [instance for replica in members for instance in replica.instances]
    return list_declared_data(spec.for_process(process), options.persistent_paths, instances)


def check_writer_count(replica_set: ReplicaSet, process: str, count: int) -> None:
    """Raise `ConflictError` if `count` replicas would multiply a single writer."""
    if count > 1 and (paths := list_exclusive_data(replica_set, process)):
        raise make_second_writer_error(process, paths)


def make_second_writer_error(process: str, paths: Sequence[str], prefix: str = "") -> ConflictError:
    table = "" if process == WEB else f"process.{process}."
    problem = Problem(
        f"{prefix}a second {process} replica could overwrite the data of the first in {', '.join(paths)}",
        f'if the program supports several writers, set {table}update-order to "start-first"',
        f"otherwise keep {table}replicas at 1",
    )
    return ConflictError(problem, code=ErrorCode.SINGLE_WRITER)
