"""Returns the sample to the state of its first start.

A replica remembers much: its ejections, penalties, crashes, restart backoff and totals. Removing it ends all
of that at once, so each used replica is removed and added again.
"""

from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.command_queue import CommandKind, PoolCommand
from loadbalancer.fleet.core import ReplicaPool
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.util.waiting import wait_for_first

MEMBERSHIP_TIMEOUT_SECONDS = 30.0
"""How long a reset waits for replicas that are still leaving, as after autoscaling or a failed stop."""


async def reset_sample(controller: ServiceController) -> None:
    """Give the sample unused replicas with their original names and numbers, and forget its traffic.

    Raises:
        ConflictError: Another change of the replicas is in progress.
        BackendError: A replica has failed to start.
    """
    pool = controller.pool
    pool.replica_set.check_open()
    pool.pauses.resume("the playground was reset")

    # The removals and additions are one command, so that no other comes between them.
    await pool.run_command(PoolCommand("reset", CommandKind.EXCLUSIVE), lambda: _reset_replicas(pool))

    pool.ring_history.changes.clear()
    controller.sampler.clear()


async def _reset_replicas(pool: ReplicaPool[Any]) -> None:
    if pool.versions.is_running:
        raise ConflictError(
            "the replicas cannot be reset during a deployment; reset again when it has ended",
            code=ErrorCode.DEPLOYMENT_IN_PROGRESS,
        )
    await _wait_for_membership(pool)

    if pool.replica_set.options.scaling is None:
        await _restore_replicas(pool)
    else:
        # The autoscaler decides which replicas there are.
        for replica in pool.replica_set.members():
            if replica.is_member and replica.serving_instance and not _is_unused(replica):
                await pool.restart(replica.hostname)


async def _wait_for_membership(pool: ReplicaPool[Any]) -> None:
    """Wait until no replica is leaving, because such a replica holds a name and a number."""
    replica_set = pool.replica_set
    settled = replica_set.wait_until(lambda: replica_set.size == len(replica_set.replicas))

    if not await wait_for_first(work=settled, timeout=MEMBERSHIP_TIMEOUT_SECONDS):
        raise ConflictError("replicas are still being removed; reset again when that has ended")


async def _restore_replicas(pool: ReplicaPool[Any]) -> None:
    replica_set = pool.replica_set
    numbers = range(1, replica_set.options.replicas + 1)
    wanted = {number: f"{replica_set.hostname_prefix}-{number}" for number in numbers}

    async def replace(replicas: list[Replica]) -> None:
        if replicas:
            await pool.remove(len(replicas), [replica.hostname for replica in replicas])

        # New replicas get the lowest free numbers, in the order of their names.
        present = await pool.members()
        if missing := [hostname for hostname in wanted.values() if hostname not in present]:
            await pool.add(len(missing), missing)

    members = replica_set.members()
    originals = [replica for replica in members if wanted.get(replica.number) == replica.hostname]
    unused = [replica for replica in originals if _is_unused(replica)]

    # One replica goes last. It serves other clients meanwhile, and remains if an edited sample cannot start.
    last = [] if unused else [replica for replica in originals if replica.is_in_rotation][:1]
    await replace([replica for replica in members if replica not in unused + last])
    await replace(last)

    if {replica.number: replica.hostname for replica in replica_set.replicas} != wanted:
        raise ConflictError("replicas were added or removed during the reset; reset again")


def _is_unused(replica: Replica) -> bool:
    upstream = replica.upstream
    if upstream is None or not replica.is_settled or replica.reason is not None:
        return False
    return not (upstream.successes or upstream.failures or upstream.in_flight or upstream.work.orphaned)
