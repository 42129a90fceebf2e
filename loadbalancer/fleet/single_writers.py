"""Warns when a new replica count multiplies a replica that runs alone with `stop-first`. No I/O."""

from collections.abc import Iterable

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.service_spec import WEB
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.model.update_order import UpdateOrders, demands_stop_first

IF_SINGLE_WRITER = "if only one may write to its data"


def advise_on_autoscaled_writer(min_replicas: int) -> Remedy:
    """Return how to limit an autoscaled service to one replica. A higher minimum rules out a maximum of 1."""
    if min_replicas > 1:
        return Remedy(
            f"{IF_SINGLE_WRITER}, remove target-concurrency and min-replicas, and set replicas to 1"
        )
    return Remedy(f"{IF_SINGLE_WRITER}, set max-replicas to 1")


def is_single_writer(replica_set: ReplicaSet, process: str) -> bool:
    """Return whether a process type has `stop-first` and only one replica."""
    options = replica_set.options
    if members := [replica for replica in replica_set.select(process) if replica.is_member]:
        orders = UpdateOrders(members, options.start_first)
        return len(members) == 1 and orders.is_stop_first_chosen(members[0])

    # After `scale 0`, only the configuration shows how many replicas the program can have.
    worker = options.spec.get_process(process)
    configured = options.size if process == WEB else worker.replicas if worker else 1
    return configured <= 1 and demands_stop_first(options.spec, process, options.start_first)


def check_scaled_writers(replica_set: ReplicaSet, process: str, count: int) -> list[PlanNote]:
    """Return a warning if scaling a process type to `count` multiplies its only `stop-first` replica."""
    if count <= 1 or not is_single_writer(replica_set, process):
        return []

    problem = Problem(
        f"one {process} replica ran alone with stop-first, but {count} now run at once",
        Remedy(f"{IF_SINGLE_WRITER}, run", make_scale_command(replica_set, [process])),
    )
    return [make_data_note("", "shares_data", problem, is_edited=True)]


def make_scale_command(replica_set: ReplicaSet, processes: Iterable[str]) -> Command:
    """Return the command that scales each of the process types to one replica."""
    service = replica_set.name or DEFAULT_SERVICE
    return Command("scale", [f"{service}.{process}=1" for process in processes])
