"""Builds the control plane of the process backend."""

import math
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path

import structlog

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.control_plane import ControlPlane
from loadbalancer.app.hot_restart.control_switch import ControlSession
from loadbalancer.app.hot_restart.messages import Released
from loadbalancer.app.hot_restart.restarter import MAX_HANDOVER_SECONDS
from loadbalancer.app.upgrade_obstacles import find_process_obstacle
from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.backends.process.state_location import claim_state
from loadbalancer.backends.process.state_storage import FileStorage
from loadbalancer.backends.process.supervisor import ProcessSupervisor
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import strip_option_variables
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.util import systemd

log = structlog.get_logger(__name__)


@asynccontextmanager
async def run_standalone(
    context: BalancerProcessContext, released: Released, predecessor_demand: Callable[[str], RequestDemand]
) -> AsyncIterator[ControlSession]:
    """Run the control plane of the process backend.

    There is no leader election, because replicas that are child processes cannot be shared with another load
    balancer.
    """
    inherited = strip_option_variables(os.environ)
    for variable in systemd.PRIVATE_VARIABLES:
        inherited.pop(variable, None)

    def on_start_failure(reason: str) -> None:
        if len(context.registry.services) == 1:
            context.shutdown.fail(reason)
        else:
            log.error("service failed to start", code=LogCode.SERVICE_START_FAILED, reason=reason)

    def locate_service(name: str) -> Path:
        service = ServiceSettings(name, context.settings).with_global_settings(context.settings)
        return location.get_file(service.settings.fleet)

    def make_backend(service: ServiceSettings) -> Backend:
        settings = service.settings
        return ProcessBackend(
            supervisor,
            settings.fleet,
            inherited,
            shut_down=on_start_failure,
            file=location.get_file(settings.fleet),
            withheld=context.withheld_files,
            locate_service=locate_service,
        )

    async def update_keep_time() -> None:
        await supervisor.keep_for(_get_keep_seconds(context))

    async def begin_shutdown() -> None:
        control_plane.prepare_stop()
        await control_plane.stop_background()

    own = context.settings
    file = context.configuration.file
    with claim_state(
        get_state_folder(), own.fleet, own.host, own.port, file, released.state_slot, fresh=own.fresh
    ) as location:
        supervisor = ProcessSupervisor(
            context.rng, location.get_shim_address(own.fleet), _get_keep_seconds(context)
        )
        await supervisor.open()
        control_plane = ControlPlane(
            context,
            make_backend,
            open_storage=lambda name: nullcontext(FileStorage(location.get_file(name))),
            standby_demand=predecessor_demand,
            find_upgrade_obstacle=partial(find_process_obstacle, context),
        )
        try:
            await control_plane.start(released.serving)
            await update_keep_time()
            yield ControlSession(
                control_plane.admin, begin_shutdown, lambda: control_plane, update_keep_time, location.slot
            )
            await supervisor.keep_for(_get_keep_seconds(context) if context.keeps_replicas else 0.0)
        finally:
            try:
                await control_plane.close()
            finally:
                await supervisor.close()


def _get_keep_seconds(context: BalancerProcessContext) -> float:
    """Return for how long replica processes must outlive the control plane."""
    if context.settings.keeps_processes_on_crash:
        return math.inf
    return MAX_HANDOVER_SECONDS if context.is_handing_over else 0.0
