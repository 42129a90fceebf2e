"""Decides which process types a pool runs, and which workers to add and remove. No I/O."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count, islice

from loadbalancer.config.service_spec import WEB, ServiceSpec, ServiceVersion, format_worker_prefix
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_health import has_per_replica_data, rank_for_keeping
from loadbalancer.fleet.model.update_order import demands_stop_first, has_shared_storage, list_declared_data


def choose_versions(
    current: ServiceVersion | None,
    new: ServiceVersion | None = None,
    persist: Collection[str] = (),
    *,
    adds_workers: bool = True,
) -> dict[str, ServiceVersion]:
    """Map each process type that should run to its version: `current` if that has the type, and otherwise
    `new`, which is being rolled out.

    If `new` removes one `stop-first` type and adds another, it may have renamed it. The two must not overlap,
    so the removed type is left out.

    Args:
        persist: The service's persistent paths.
        adds_workers: Whether the types that `new` adds may start, other than `web`.
    """
    versions = dict.fromkeys(current.spec.process_types, current) if current else {}
    if new is None:
        return versions

    kept = new.spec.process_types
    added = [name for name in kept if name not in versions and (adds_workers or name == WEB)]
    if any(_may_stop_first(new.spec, name, persist) for name in added):
        versions = {
            name: version
            for name, version in versions.items()
            if name in kept or not _may_stop_first(version.spec, name, persist)
        }
    return versions | dict.fromkeys(added, new)


def _may_stop_first(spec: ServiceSpec, name: str, persist: Collection[str]) -> bool:
    if demands_stop_first(spec, name):
        return True
    if (worker := spec.get_process(name)) is None:
        return bool(list_declared_data(spec, persist, ()))
    return worker.replicas == 1 and has_shared_storage(spec.for_process(name))


@dataclass(slots=True)
class WorkerChanges:
    """The workers to add, with their versions, and the workers to remove."""

    added: dict[ReplicaIdentity, ServiceVersion] = field(default_factory=dict)
    removed: list[Replica] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.added or self.removed)


def plan_workers(
    service: str,
    replicas: Sequence[Replica],
    versions: Mapping[str, ServiceVersion],
    counts: Mapping[str, int],
) -> WorkerChanges:
    """Return the changes that give each process type its number of workers.

    Args:
        service: The service name, or an empty string for the unnamed service.
        replicas: The replicas of all process types, including those that are leaving.
        versions: The process types that should run, each with the version that its new replicas get.
        counts: The replica counts. A type that is missing has the count of its `ProcessSpec`.
    """
    workers = [replica for replica in replicas if replica.is_worker]
    changes = WorkerChanges()
    changes.removed += [
        worker for worker in workers if worker.is_member and worker.identity.process not in versions
    ]

    for name, version in versions.items():
        if (process := version.spec.get_process(name)) is None:
            continue
        members = [worker for worker in workers if worker.identity.process == name and worker.is_member]
        wanted = counts.get(name, process.replicas)

        # The surplus is taken from the end, so the workers to keep are sorted to the front.
        if has_per_replica_data(members):
            members.sort(key=rank_for_keeping)
        else:
            members.sort(key=lambda worker: (worker.serving_instance is None, worker.number))
        changes.removed += members[wanted:]

        if (missing := wanted - len(members)) > 0:
            # A Procfile may have both `a_b` and `a-b`, which share a hostname prefix.
            taken = {replica.hostname.lower() for replica in replicas}
            taken.update(identity.hostname for identity in changes.added)
            changes.added.update(dict.fromkeys(islice(_name_workers(service, name, taken), missing), version))
    return changes


def _name_workers(service: str, process: str, taken: Collection[str]) -> Iterator[ReplicaIdentity]:
    """Yield the free identities of a process type, starting with the lowest number."""
    for number in count(1):
        if (hostname := f"{format_worker_prefix(service, process)}-{number}") not in taken:
            yield ReplicaIdentity(hostname, number, process)
