"""Decides whether a change multiplies a replica that must run alone. No I/O.

A process type with `stop-first` and one replica is taken to be a single writer, whose data allows no second.
"""

from collections.abc import Iterable
from typing import NamedTuple

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Remedy
from loadbalancer.config.service_spec import WEB
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.model.update_order import UpdateOrders, demands_stop_first

IF_SINGLE_WRITER = "if only one may write to its data"


class Writers(NamedTuple):
    """The replicas of a process type, on one side of a change. Without autoscaling, both limits are 0."""

    replicas: int
    min_replicas: int = 0
    max_replicas: int = 0

    @property
    def is_autoscaled(self) -> bool:
        return self.max_replicas > 0

    @property
    def peak(self) -> int:
        """The most replicas that can run at once."""
        return self.max_replicas or self.replicas


def is_multiplied(old: Writers | None, new: Writers) -> bool:
    """Return whether a change gives a second replica to a process type that may allow only one.

    Args:
        old: The type before the change, or None if it is new or has had no `stop-first`.
    """
    # Whoever configures several replicas from the outset means it, but `max-replicas` has a default.
    if new.is_autoscaled:
        return new.peak > 1 and (old is None or old.peak <= 1)
    return new.replicas > 1 and old is not None and old.replicas <= 1


def observe_writers(replica_set: ReplicaSet, process: str) -> Writers | None:
    """Return the present replicas of a process type, or None unless it has `stop-first`."""
    options = replica_set.options
    if members := [replica for replica in replica_set.select(process) if replica.is_member]:
        count = len(members)
        stops_first = UpdateOrders(members, options.start_first).is_stop_first_chosen(members[0])
    else:
        # After `scale 0`, only the configuration shows how many replicas the program can have.
        worker = options.spec.get_process(process)
        count = options.size if process == WEB else worker.replicas if worker else 1
        stops_first = demands_stop_first(options.spec, process, options.start_first)

    return add_limits(replica_set, process, count) if stops_first else None


def add_limits(replica_set: ReplicaSet, process: str, count: int) -> Writers:
    """Return `count` replicas of a process type, with the limits of autoscaling if that applies to them."""
    scaling = replica_set.options.scaling if process == WEB else None
    return Writers(count, scaling.min_replicas, scaling.max_replicas) if scaling else Writers(count)


def check_scaled_writers(replica_set: ReplicaSet, process: str, count: int) -> list[Finding]:
    """Return a warning if scaling a process type to `count` multiplies its only `stop-first` replica."""
    if not is_multiplied(observe_writers(replica_set, process), Writers(count)):
        return []

    text = f"one {process} replica ran alone with stop-first, but this makes {count} run at once"
    remedy = advise_on_writers(replica_set.name, process, Writers(count))
    return [Finding(Kind.SHARES_DATA, "", text, [remedy])]


def advise_on_writers(service: str, process: str, writers: Writers) -> Remedy:
    """Return how to limit a process type to one replica."""
    if not writers.is_autoscaled:
        return Remedy(f"{IF_SINGLE_WRITER}, run", make_scale_command(service, [process]))

    # A higher minimum rules out a maximum of 1.
    if writers.min_replicas > 1:
        return Remedy(
            f"{IF_SINGLE_WRITER}, remove target-concurrency and min-replicas, and set replicas to 1"
        )
    return Remedy(f"{IF_SINGLE_WRITER}, set max-replicas to 1")


def make_scale_command(service: str, processes: Iterable[str]) -> Command:
    """Return the command that scales each of the process types to one replica."""
    return Command("scale", [f"{service or DEFAULT_SERVICE}.{process}=1" for process in processes])
