"""Carries out an `UnattendedRestart`, and lets it outlast a restart of the load balancer.

A worker may need minutes to finish its job, and many abort it on a second stop signal. The desired state
therefore names the instances that have got theirs.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from loadbalancer.errors import ShuttingDownError
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.replica_set import PoolPhase, ReplicaSet
from loadbalancer.fleet.model.unattended_restart import UnattendedRestart
from loadbalancer.fleet.state.replicas import DesiredReplicas, DesiredT, StoppingEntry
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.util.tasks import discard_tasks, start_task


async def restart_unattended(
    replica_set: ReplicaSet,
    store: StateStore[DesiredT],
    instance: Instance,
    terms: UnattendedRestart,
    restart: Callable[[str], Awaitable[None]],
) -> None:
    """Replace a serving instance on the given terms. `restart` replaces the instance of a hostname."""

    async def store_signal() -> None:
        await replica_set.wait_until(lambda: terms.signaled_at is not None)
        if replica_set.phase is PoolPhase.OPEN:
            await store.update(lambda old: old.model_copy(update={"stopping": _list_stopping(replica_set)}))
            terms.mark_stored()

    instance.set_unattended_restart(terms)

    # A web replica that overlaps its successor needs nothing from the next load balancer.
    tasks = [start_task(store_signal())] if instance.identity.is_worker or terms.stops_first else []
    try:
        await restart(instance.identity.hostname)

        # With `start-first`, the stop has only just begun.
        if tasks and instance.unattended_stop is not None:
            await asyncio.wait(tasks)
    except ShuttingDownError:
        pass  # A replica that leaves needs no restart, and nobody is waiting for this one.
    finally:
        if instance.phase is not InstancePhase.STOPPING:
            instance.set_unattended_restart(None)
        await discard_tasks(*tasks)


def _list_stopping(replica_set: ReplicaSet) -> tuple[StoppingEntry, ...]:
    return tuple(
        StoppingEntry(
            incarnation=instance.incarnation, stop_timeout=terms.stop_timeout, stops_first=terms.stops_first
        )
        for instance in replica_set.list_instances()
        if (terms := instance.unattended_stop) is not None and terms.signaled_at is not None
    )


def resume_unattended_restarts(desired: DesiredReplicas, found: Sequence[Instance]) -> None:
    """Mark the instances whose stop the previous load balancer has begun."""
    entries = {entry.incarnation: entry for entry in desired.stopping}
    for instance in found:
        if (entry := entries.get(instance.incarnation)) is None or instance.exited.done():
            continue

        # A web container keeps its incarnation when it starts again, so only its backend can tell.
        if instance.identity.is_worker and not instance.terminating.done():
            instance.terminating.set_result("the previous load balancer was stopping it")
        if instance.terminating.done():
            terms = UnattendedRestart(entry.stop_timeout, entry.stops_first)
            terms.mark_stored()
            instance.set_unattended_restart(terms)
