"""Stops everything that services run, so that their data can be copied or replaced.

Only `keep_stopped` stores the stop. If the load balancer is killed before that, the next one starts the
services as usual.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import format_note
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.freeze import wait_until_stopped
from loadbalancer.platform.backup.unsaved_data import reject_data_loss
from loadbalancer.platform.control.container_facts import inspect_replicas
from loadbalancer.platform.control.dependencies import order_for_stop
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.plan.checks.containers import check_containers
from loadbalancer.platform.service.core import Service
from loadbalancer.util.clock_and_random import new_token

Controllers = Mapping[str, ServiceController]


def select_writers(controllers: Controllers, projects: Collection[str]) -> dict[str, ServiceController]:
    """Return the services that may write to the data of some projects, directly or through a database."""
    return {
        name: controller
        for name, controller in controllers.items()
        if controller.project in projects
        and controller.is_open
        and not controller.service.pool.running_spec.upstream
    }


async def check_stoppable(controllers: Controllers) -> list[str]:
    """Raise `ConflictError` if a container has data and cannot start again, as in a Swarm. Otherwise return
    the warnings about those that cannot be read.
    """
    inspections = [
        inspect_replicas(controller.service, controller.pool.replica_set.all_replicas, is_restart=True)
        for controller in controllers.values()
    ]
    findings = [
        finding for found in await asyncio.gather(*inspections) for finding in check_containers(*found)
    ]

    reject_data_loss(findings, "that would delete the data in a container")
    return [format_note(finding.to_note()) for finding in findings]


@asynccontextmanager
async def quiesce(controllers: Controllers) -> AsyncIterator[None]:
    """Stop the replicas and jobs of services, each before those that it depends on, and start them again at
    the end of the block. Requests wait meanwhile, as they do for a `stop-first` deployment.

    Raises:
        LoadBalancerError: A deployment is running, data would be deleted, or a replica cannot be stopped.
    """
    holder = new_token(4)
    for name, controller in controllers.items():
        _check_idle(name, controller.service)
    await check_stoppable(controllers)

    try:
        for names in order_for_stop(controllers):
            for name in names:
                _check_idle(name, controllers[name].service)
                controllers[name].service.pool.replica_set.quiesce(holder)
            for name in names:
                await _wait_until_stopped(controllers[name].service)
        yield
    finally:
        for controller in controllers.values():
            replica_set = controller.service.pool.replica_set
            for replica in replica_set.all_replicas:
                replica.skip_backoff()  # Other data may fix a replica that has kept failing.
            replica_set.end_quiescing(holder)


async def keep_stopped(service: Service) -> None:
    """Keep a quiesced service stopped until its maintenance mode ends, whatever restarts."""
    await service.pool.store.update(lambda desired: desired.with_move())


def _check_idle(name: str, service: Service) -> None:
    if service.deployer.is_running or service.deployer.is_preparing:
        raise ConflictError(
            f"{name} cannot be stopped during its deployment; try again when that has ended",
            code=ErrorCode.DEPLOYMENT_IN_PROGRESS,
        )


async def _wait_until_stopped(service: Service) -> None:
    jobs = [job for job in service.jobs.jobs if job.result is None]
    for job in jobs:
        job.interrupt()

    await wait_until_stopped(service.pool.replica_set)
    await asyncio.gather(*(job.wait() for job in jobs))

    if service.pool.running_spec.files:
        await service.backend.folders().collect_saves(relinks=True)

    # The control loop runs no cron step meanwhile, and a backup must not list these runs as running.
    await service.cron.save_results()
