"""Composition root: builds the load balancer from its configuration, runs it, and shuts it down.

This is the only module that knows every component. Reading order: `run`, `_serve`, `_run`, `_open_session`.

Importing this module takes most of the startup time, so the caller opens the listening port first.
"""

import asyncio
import math
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import structlog
import uvloop

from loadbalancer.admin.auth.exposure_warning import ADMIN_TOKEN_HINT, describe_admin_exposure
from loadbalancer.artifacts.static_manager import StaticCache
from loadbalancer.backends.docker.backend import DockerBackend
from loadbalancer.backends.docker.client import Fence
from loadbalancer.backends.docker.leader_lock import LockHolder
from loadbalancer.backends.docker.own_container import find_published_hosts
from loadbalancer.backends.docker.volume_leader_lock import open_volume_lock, resolve_fleet_name
from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.backends.process.state_location import claim_state
from loadbalancer.backends.process.supervisor import ProcessSupervisor
from loadbalancer.backends.swarm.backend import SwarmBackend
from loadbalancer.backends.swarm.config_leader_lock import open_config_lock
from loadbalancer.backends.swarm.peer_engines import PeerEngines
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.backends.swarm.scheduler import SwarmScheduler
from loadbalancer.config.global_options import GlobalOptions
from loadbalancer.config.option_types import format_listen_url, parse_listen
from loadbalancer.config.service_options import ServiceOptions
from loadbalancer.config.services import DEFAULT_SERVICE, Configuration, ServiceSettings
from loadbalancer.config.settings import IN_IMAGE_VARIABLE, Settings, get_state_folder, strip_option_variables
from loadbalancer.control.control_plane import ControlPlane
from loadbalancer.control.desired_state import LoadedConfig
from loadbalancer.control.process_context import BalancerProcessContext
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.frontend import Frontend
from loadbalancer.hot_restart.control_switch import ControlSession
from loadbalancer.hot_restart.inheritance import get_inheritance, get_inherited_sockets
from loadbalancer.hot_restart.lifecycle import ProcessLifecycle
from loadbalancer.hot_restart.messages import Released
from loadbalancer.hot_restart.relay import become_relay
from loadbalancer.hot_restart.restarter import MAX_HANDOVER_SECONDS
from loadbalancer.internal_server import create_internal_server
from loadbalancer.log_codes import LogCode
from loadbalancer.net import fd_limit
from loadbalancer.net.listeners import (
    ListenError,
    ListeningPort,
    listen_for_peers,
    open_admin_listener,
    open_port,
)
from loadbalancer.net.udp import UdpPort
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.proxy.services.telemetry_setup import LogFileError, open_request_recorder
from loadbalancer.proxy.transport.lingering_close import LINGER_SECONDS
from loadbalancer.routing.upstream import authority
from loadbalancer.standby.election import ElectionRole, LeaderElection
from loadbalancer.standby.engine_tunnel import TunnelServer, offer_engine_to_leaders
from loadbalancer.standby.failover import FailoverManager
from loadbalancer.standby.leader_client import LeaderClient
from loadbalancer.standby.leader_server import LeaderServer
from loadbalancer.standby.local_admin import create_local_admin
from loadbalancer.telemetry.log_stream import get_stderr_stream
from loadbalancer.telemetry.logs import configure as configure_logs
from loadbalancer.tls.context import CertificateError
from loadbalancer.tls.setup import create_challenge_reader, open_certificate_manager, run_renewal
from loadbalancer.util.clock_and_random import new_rng, new_token
from loadbalancer.util.gc_tuning import schedule_gc
from loadbalancer.util.libc import tune_malloc
from loadbalancer.util.shutdown import ShutdownController
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.util.time_slicing import enable_time_slicing

log = structlog.get_logger(__name__)


URL_FILE_VARIABLE = "LOADBALANCER_URL_FILE"
"""An environment variable that the container image sets. It names the file from which the container's health
check reads the admin API's URL.
"""

STARTUP_QUEUE_SECONDS = 5.0
"""How long client connections may wait in the listen backlog during startup before the port starts refusing
them.
"""

_SHARED_BACKENDS = ("docker", "swarm")
"""Backends whose replicas can be shared by several load balancers, one of which is the leader."""

_GetDemand = Callable[[str], RequestDemand]


def run(configuration: Configuration, port: ListeningPort, warnings: Sequence[str] = ()) -> int:
    """Serve until SIGTERM or SIGINT, and return the exit status.

    Args:
        configuration: The validated configuration.
        port: The listening port, which is already open.
        warnings: Configuration warnings to log.

    Returns:
        0 after a graceful shutdown. 1 if startup failed, a replica could not be stopped, or an unexpected
        error occurred; the reason is written to standard error.
    """
    settings = configuration.settings
    if (inheritance := get_inheritance()) is not None:
        inheritance.restore_stderr()
    configure_logs(settings.log_format, settings.log_level)
    for warning in warnings:
        log.warning("configuration problem", code=LogCode.CONFIG_WARNING, reason=warning)
    fd_limit.raise_fd_limit()
    tune_malloc()
    role = _ProcessRole(is_current=inheritance is None)
    with closing(get_stderr_stream()), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        status = runner.run(_serve(configuration, port, role))
    if role.relay is not None:
        return become_relay(role.relay)
    if inheritance is not None and role.is_current:
        with suppress(OSError):
            inheritance.relay.send(bytes([status]))
        # Once the connection closes, the relay exits and systemd kills what remains. It must therefore stay
        # open while the interpreter shuts down.
        inheritance.relay.detach()
    return status


@dataclass(slots=True)
class _ProcessRole:
    """What hot restarts have made of this process.

    Args:
        is_current: Whether it is the one whose exit status counts.
        relay: See `HotRestarter.relay`.
    """

    is_current: bool
    relay: socket.socket | None = None

    def hand_over(self, relay: socket.socket | None) -> None:
        self.is_current = False
        self.relay = relay


async def _serve(configuration: Configuration, port: ListeningPort, role: _ProcessRole) -> int:
    with closing(ShutdownController()) as shutdown, enable_time_slicing(), schedule_gc():
        try:
            await _run(configuration, port, shutdown, role)
        except (BackendError, ListenError, CertificateError, LogFileError) as error:
            if error.__context__ is not None and not error.__suppress_context__:
                _log_failure(error.__context__)  # This earlier error caused the failed shutdown.
            return _fail(str(error))
        except (Exception, asyncio.CancelledError) as error:
            _log_failure(error)
            return _fail("the load balancer failed unexpectedly; see its log for details")
    if role.is_current:
        log.info("stopped", code=LogCode.STOPPED)
    return 0


async def _run(
    configuration: Configuration, port: ListeningPort, shutdown: ShutdownController, role: _ProcessRole
) -> None:
    """Start all components, serve requests until shutdown is requested, and then close the components.

    Raises:
        ListenError: A port other than the main TCP port is in use, or the library for `--http3` is not
            installed.
        CertificateError: The TLS certificate cannot be used.
        LogFileError: The access log file cannot be opened.
        BackendError: No replica can be started, or some replicas could not be stopped.
    """
    settings, rng = configuration.settings, new_rng()
    if is_hot_restart := get_inheritance() is not None:
        if configuration.load_error:  # The old process is a better fallback than the last good options.
            raise BackendError(configuration.load_error, code=ErrorCode.INVALID_OPTION)
        settings = settings.model_copy(update={"fresh": False})
    registry = ServiceRegistry((), rng)
    # Signals that arrived during startup are handled at the first await.
    async with AsyncExitStack() as stack:
        # In a hot restart, an unattended socket would take datagrams from the old process, so it opens last.
        udp = None if is_hot_restart else stack.enter_context(_open_udp_port(settings, port))
        context = BalancerProcessContext(configuration, settings, registry, shutdown, rng)
        await context.open()
        stack.push_async_callback(context.close)
        certificates = context.certificates = await stack.enter_async_context(
            open_certificate_manager(settings, lambda: registry.hosts)
        )
        registry.metrics.registry.register(certificates)
        if settings.uses_https:
            stack.enter_context(shutdown.on_reload.subscribe(certificates.retry))
        sockets = [*port.listeners, *filter(None, [port.lock])]
        sockets += await stack.enter_async_context(_serve_plain_port(settings, shutdown))
        admin_listener = None
        if settings.admin_listen:
            admin_address = parse_listen(settings.admin_listen)
            admin_listener = stack.enter_context(open_admin_listener(*admin_address, get_inherited_sockets()))
            sockets.append(admin_listener)
        for unused in {*get_inherited_sockets()} - {*sockets}:
            unused.close()
        recorder = registry.recorder = await stack.enter_async_context(open_request_recorder(settings))
        # Even if only proxy processes write, this handle would pin the rotated file.
        if recorder is not None:
            stack.enter_context(shutdown.on_reopen.subscribe(recorder.reopen))
        lifecycle = ProcessLifecycle(context, sockets, partial(_open_session, context))
        stack.push_async_callback(lifecycle.close)
        stack.enter_context(shutdown.on_replaced.subscribe(lambda: role.hand_over(lifecycle.relay)))
        with _queue_connections(port):
            await lifecycle.open()
        if is_hot_restart:
            udp = stack.enter_context(_open_udp_port(settings, port))
        if udp is not None:
            stack.enter_context(lifecycle.on_hot_restart.subscribe(udp.share))

        async def on_serving() -> None:
            await lifecycle.mark_serving()
            role.is_current = not shutdown.is_replaced

        frontend = Frontend(
            context.settings,
            registry,
            recorder,
            lifecycle.admin,
            lifecycle.begin_shutdown,
            on_serving,
            certificates.selector,
        )
        published_hosts = await _find_published_hosts(settings)
        if not shutdown.requested.is_set():
            _save_last_good_config(configuration)
            _log_serving(settings, published_hosts)
            async with run_renewal(settings, certificates):
                await frontend.serve(port.listeners, port.lock, shutdown, admin_listener, udp)
            await lifecycle.wait_for_predecessor()
    if shutdown.reason:
        raise BackendError(shutdown.reason)


@contextmanager
def _open_udp_port(settings: GlobalOptions, port: ListeningPort) -> Iterator[UdpPort | None]:
    """Open and yield the UDP port for `--http3`. Yield None if HTTP/3 is disabled or proxy processes serve
    it.

    With proxy processes, this only checks that the port is available, because a socket left open here would
    receive datagrams meant for the proxy processes.
    """
    if settings.http3 and find_spec("aioquic") is None:
        raise ListenError(
            '--http3: requires the aioquic library; install the http3 extra, as in: pip install ".[http3]"'
        )
    if not settings.http3:
        yield None
    elif settings.workers > 1:
        UdpPort(port.listeners[0], shared=True).close()
        yield None
    else:
        with closing(UdpPort(port.listeners[0], shared=port.is_served)) as udp:
            yield udp


@asynccontextmanager
async def _serve_plain_port(
    settings: GlobalOptions, shutdown: ShutdownController
) -> AsyncIterator[list[socket.socket]]:
    """Serve `--http-port`, which redirects requests to HTTPS and answers ACME HTTP-01 challenges. The port
    works while the other components are still starting. Yield its listening sockets.
    """
    if not settings.http_port:
        yield []
        return
    from loadbalancer.proxy.transport.https_redirect import build_redirect_response, serve_https_redirects

    ports = settings.http_port, settings.port
    read_challenge = create_challenge_reader(settings)
    proxies = TrustedProxies(settings.trusted_proxies) if settings.proxy_protocol else None
    with open_port(settings.host, settings.http_port, 1, "--http-port", get_inherited_sockets()) as port:
        async with serve_https_redirects(
            port.listeners[0],
            lambda host, target: build_redirect_response(host, target, ports, read_challenge),
            settings.head_timeout,
            proxies,
        ) as stop_accepting:
            with shutdown.on_replaced.subscribe(stop_accepting):
                yield port.listeners
            if shutdown.is_replaced:  # The last requests may still be on their way.
                await shutdown.run_unless_forced(asyncio.sleep(LINGER_SECONDS))


@contextmanager
def _queue_connections(port: ListeningPort) -> Iterator[None]:
    """Let client connections wait in the listen backlog while the `with` block runs.

    If the block takes longer than `STARTUP_QUEUE_SECONDS`, for example because of an image pull, refuse
    connections until it ends.
    """
    refuse_timer = asyncio.get_running_loop().call_later(STARTUP_QUEUE_SECONDS, port.refuse)
    try:
        yield
        port.listen()
    finally:
        refuse_timer.cancel()


async def _find_published_hosts(settings: Settings) -> dict[int, list[str]]:
    """Ask the Docker Engine where the ports are published, if that could make a warning unnecessary."""
    in_container = os.environ.get(IN_IMAGE_VARIABLE) == "1"
    if in_container and settings.effective_backend() == "docker" and describe_admin_exposure(settings):
        return await find_published_hosts()
    return {}


def _log_serving(settings: Settings, published_hosts: dict[int, list[str]]) -> None:
    scheme = "https" if settings.uses_https else "http"
    url = f"{scheme}://{authority(settings.host, settings.port)}"
    log.info("serving", code=LogCode.SERVING, url=url, backend=settings.effective_backend())
    if settings.admin_listen:
        url = format_listen_url(settings.admin_listen)
        log.info("admin API listening", code=LogCode.ADMIN_API_LISTENING, url=url)
    if file := os.environ.get(URL_FILE_VARIABLE):
        try:
            Path(file).write_text(url)
        except OSError as error:
            log.error(
                "container health check will fail",
                code=LogCode.CONTAINER_HEALTH_CHECK_MISCONFIGURED,
                reason=str(error),
            )
    if reason := describe_admin_exposure(settings, published_hosts):
        log.warning(
            "admin API is exposed", code=LogCode.ADMIN_API_EXPOSED, reason=reason, remedy=ADMIN_TOKEN_HINT
        )
    if reason := describe_affinity_risk(settings):
        log.warning(
            "client affinity is not guaranteed under load",
            code=LogCode.AFFINITY_NOT_GUARANTEED,
            reason=reason,
            remedy="use --sticky NAME to pin clients to their replicas, or --load-factor 0 to disable the "
            "load limit; see docs/guides/run-your-application.md#sticky-sessions",
        )


def describe_affinity_risk(settings: ServiceOptions) -> str:
    """Return a warning text if `--load-factor` may send a client to another replica than the one that
    `--hash-on` selects. Otherwise return an empty string.
    """
    hashes_by_client = settings.hash_on.startswith(("client-ip", "header:", "cookie:"))
    has_load_limit = settings.policy == "consistent-hash" and settings.load_factor > 0
    if not hashes_by_client or not has_load_limit or settings.sticky:
        return ""
    return (
        f"--hash-on {settings.hash_on} assigns each client to a replica, but --load-factor "
        f"{settings.load_factor:g} sends the client elsewhere when that replica is overloaded"
    )


def _save_last_good_config(configuration: Configuration) -> None:
    try:
        configuration.save_last_good()
    except OSError as error:
        log.warning(
            "cannot save the fallback configuration; an invalid file would prevent the next start",
            code=LogCode.CONFIG_FALLBACK_UNAVAILABLE,
            reason=str(error),
        )


def _log_failure(error: BaseException) -> None:
    log.error(
        "load balancer failed",
        code=LogCode.LOAD_BALANCER_FAILED,
        reason=str(error) or type(error).__name__,
        exc_info=error,
    )


def _fail(reason: str) -> int:
    if (inheritance := get_inheritance()) is not None:
        inheritance.report_failure(reason)
    get_stderr_stream().write(f"loadbalancer serve: {reason}\n")
    return 1


@asynccontextmanager
async def _open_session(
    context: BalancerProcessContext, released: Released, predecessor_demand: _GetDemand
) -> AsyncIterator[ControlSession]:
    """Start the control plane or the standby. On exit, close it, and stop the replicas unless they are kept.

    Args:
        released: What the previous control plane of a hot restart has left behind.
        predecessor_demand: Returns the load that the previous process still sends to a service.
    """
    settings = context.configuration.settings
    run = _run_with_failover if settings.effective_backend() in _SHARED_BACKENDS else _run_standalone
    # The cache is locked, and the next process of a hot restart needs it.
    with closing(StaticCache(get_state_folder() / "static" / f"{settings.fleet}-{settings.port}")) as cache:
        context.static_cache = cache
        async with run(context, released, predecessor_demand) as session:
            yield session


@asynccontextmanager
async def _run_standalone(
    context: BalancerProcessContext, released: Released, predecessor_demand: _GetDemand
) -> AsyncIterator[ControlSession]:
    """Run the control plane of the process backend.

    There is no leader election, because replicas that are child processes cannot be shared with another load
    balancer.
    """
    inherited = strip_option_variables(os.environ)

    def on_start_failure(reason: str) -> None:
        if len(context.registry.services) == 1:
            context.shutdown.fail(reason)
        else:
            log.error("service failed to start", code=LogCode.SERVICE_START_FAILED, reason=reason)

    def make_backend(service: ServiceSettings) -> Backend:
        settings = service.settings
        return ProcessBackend(
            supervisor,
            settings.fleet,
            inherited,
            shut_down=on_start_failure,
            file=location.get_file(settings.fleet),
        )

    async def update_keep_time() -> None:
        await supervisor.keep_for(_get_keep_seconds(context))

    async def begin_shutdown() -> None:
        control_plane.prepare_stop()
        await control_plane.stop_background()

    own, file = context.settings, context.configuration.file
    with claim_state(
        get_state_folder(), own.fleet, own.host, own.port, file, released.state_slot
    ) as location:
        supervisor = ProcessSupervisor(
            context.rng, location.get_shim_address(own.fleet), _get_keep_seconds(context)
        )
        await supervisor.open()
        control_plane = ControlPlane(context, make_backend, standby_demand=predecessor_demand)
        try:
            await control_plane.start(released.serving)
            await update_keep_time()
            yield ControlSession(
                control_plane.admin, begin_shutdown, lambda: control_plane, update_keep_time, location.slot
            )
            await update_keep_time()
        finally:
            try:
                await control_plane.close()
            finally:
                await supervisor.close()


def _get_keep_seconds(context: BalancerProcessContext) -> float:
    """Return for how long replica processes must outlive the control plane."""
    if context.settings.on_exit == "keep":
        return math.inf
    return MAX_HANDOVER_SECONDS if context.is_handing_over else 0.0


@asynccontextmanager
async def _run_with_failover(
    context: BalancerProcessContext, released: Released, predecessor_demand: _GetDemand
) -> AsyncIterator[ControlSession]:
    """Join the fleet's leader election, and run as the leader or as a standby."""
    registry, settings = context.registry, context.settings
    in_container = os.environ.get(IN_IMAGE_VARIABLE) == "1"
    is_swarm = settings.effective_backend() == "swarm"
    if in_container and not is_swarm:
        fleet = await resolve_fleet_name(settings.fleet)
        settings = context.settings = settings.model_copy(update={"fleet": fleet})
        registry.set_services(
            [registered.service.with_global_settings(settings) for registered in registry.services.values()]
        )
    with listen_for_peers(in_container=in_container) as listener:
        port, key = listener.getsockname()[1], new_token()
        open_lock = open_config_lock if is_swarm else open_volume_lock
        renewer = context.certificates.renewer
        encryption_key = new_token() if renewer is not None else ""
        leader_lock, identity = await open_lock(
            settings.fleet, in_container=in_container, port=port, key=key, encryption_key=encryption_key
        )
        election = LeaderElection(identity)
        leader_client = LeaderClient(
            registry, election, lambda: context.settings, lambda: context.config_json, context.static_cache
        )
        proxies = TrustedProxies(settings.trusted_proxies)
        local_admin = create_local_admin(
            registry,
            settings.admin_token,
            proxies.identify_for_admin,
            has_leader=lambda: leader_client.is_connected,
        )

        control_plane: ControlPlane | None = None
        peers = PeerEngines()

        def get_demand(service: str) -> RequestDemand:
            standbys, predecessor = leader_server.get_demand(service), predecessor_demand(service)
            return RequestDemand(
                standbys.in_flight + predecessor.in_flight, standbys.completed + predecessor.completed
            )

        def new_term(fence: Fence) -> ControlPlane:
            nonlocal control_plane
            control_plane = _create_control_plane(
                context, fence, get_demand, peers, in_container=in_container
            )
            return control_plane

        def is_gone(holder: LockHolder) -> bool:
            # In a container, the other process of a hot restart has had the same identity.
            return context.is_handing_over and (holder.kind, holder.who) == (identity.kind, identity.who)

        def offer_config(config_json: str) -> None:
            context.on_reload.notify(LoadedConfig.model_validate_json(config_json))

        failover = FailoverManager(
            settings.fleet, leader_lock, election, new_term, leader_client, registry, local_admin
        )
        leader_server: LeaderServer = LeaderServer(key, failover, registry, offer_config)
        sharing = None
        if renewer is not None:
            from loadbalancer.standby.certificates import CertificateSharing

            sharing = CertificateSharing(
                renewer, identity, election, failover, leader_server, expects_standbys=settings.standby
            )
            sharing.start()
        closed = asyncio.Event()
        tunnel_server = TunnelServer(sharing or leader_server, identity, peers)
        engine_offer = SupervisedTask(partial(offer_engine_to_leaders, failover), "engine offer")
        if is_swarm:
            engine_offer.start()
        server = create_internal_server(settings, tunnel_server, listener, closed.wait, "peer server")
        server.start()
        try:
            # A standby may have taken over during a hot restart.
            allow_standby = settings.standby or context.is_handing_over
            await failover.open(allow_standby=allow_standby, serving=released.serving, is_gone=is_gone)
            context.has_started = True
            if sharing is not None:
                await sharing.wait_until_ready()
            yield ControlSession(
                failover,
                lambda: failover.begin_shutdown(leader_server),
                lambda: control_plane if failover.admin else None,
            )
        finally:
            try:
                await failover.close(leader_server)
            finally:
                if sharing is not None:
                    await sharing.close()
                await engine_offer.stop()
                tunnel_server.close()
                closed.set()
                await server.stop()


def _create_control_plane(
    context: BalancerProcessContext,
    fence: Fence,
    standby_demand: Callable[[str], RequestDemand],
    peers: PeerEngines,
    *,
    in_container: bool,
) -> ControlPlane:
    """Create the Docker or Swarm control plane that runs for as long as this load balancer remains the
    leader.

    Args:
        context: The process-wide state, which is kept when leadership changes.
        fence: Called before each change to the replicas, to verify that this load balancer is still the
            leader.
        standby_demand: Returns the load that standbys send to a service, for autoscaling.
        peers: The engines of the standbys in a Swarm.
        in_container: Whether this load balancer runs in a container on the same Docker Engine as the
            replicas.
    """
    poller = SwarmPoller()
    scheduler = SwarmScheduler()

    def make_backend(service: ServiceSettings) -> Backend:
        settings, name = service.settings, "" if service.name == DEFAULT_SERVICE else service.name
        if settings.effective_backend() == "swarm":
            return SwarmBackend(
                fleet=settings.fleet,
                service=name,
                in_container=in_container,
                grace=settings.stop_timeout,
                fence=fence,
                poller=poller,
                scheduler=scheduler,
                peers=peers,
            )
        return DockerBackend(
            fleet=settings.fleet,
            service=name,
            in_container=in_container,
            fence=fence,
            shut_down=context.shutdown.fail,
        )

    return ControlPlane(context, make_backend, ElectionRole.ACTIVE.value, standby_demand=standby_demand)
