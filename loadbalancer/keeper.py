"""Keeps the replicas of one service, while this load balancer is the active one."""

import random
from collections.abc import Callable, Collection
from contextlib import AsyncExitStack

from hypercorn.typing import ASGIFramework

from loadbalancer.admin.application import Whole, create_admin
from loadbalancer.admin.recorder import Recorder
from loadbalancer.admin.ring import Routing
from loadbalancer.configuration import DEFAULT, ServiceSettings
from loadbalancer.directory import Served, snapshots
from loadbalancer.errors import BackendError
from loadbalancer.fleet.announcer import Announcer, MembersClient
from loadbalancer.fleet.backends.base import Backend
from loadbalancer.fleet.fleet import Fleet
from loadbalancer.fleet.heartbeat import Check
from loadbalancer.fleet.http2_heartbeat import VersionProber
from loadbalancer.fleet.journal import Journal
from loadbalancer.fleet.options import FleetOptions
from loadbalancer.fleet.scaler import Demand
from loadbalancer.fleet.scaling import Rules
from loadbalancer.fleet.timing import Timing
from loadbalancer.fleet.token import FleetToken
from loadbalancer.option_types import parse_statuses, parse_weights
from loadbalancer.routing.ring import capacity
from loadbalancer.settings import Settings
from loadbalancer.surroundings import wall_time
from loadbalancer.telemetry.events import EventStream


class Keeper:
    """Keeps the replicas of one service.

    `begin` comes first, and `end` last, whether `begin` has succeeded or not.

    Args:
        service: The options of the service.
        served: The service as this process serves it.
        backend: Runs the replicas.
        token: The token of the fleet; None: the replicas are not told of each other.
        rng: Source of names, of random choices and of jitter.
        others: Returns the requests that other load balancers send to the replicas, for scaling.
    """

    def __init__(
        self,
        service: ServiceSettings,
        served: Served,
        backend: Backend,
        token: FleetToken | None,
        rng: random.Random,
        others: Callable[[], Demand] = Demand,
    ) -> None:
        settings, metrics = service.settings, served.metrics
        self.service = service
        self._served = served
        self._backend = backend
        self._token = token or FleetToken()
        self._announcing = AsyncExitStack()
        self._announced = "", 0.0
        """The path and the time-out with which replicas are told of each other."""
        self._rng = rng
        self._stack = AsyncExitStack()
        self.events = EventStream()
        """What happens to the replicas."""
        self._prober = VersionProber(_check(settings))
        self.fleet = Fleet(
            backend,
            self._prober,
            Journal(self.events, metrics),
            fleet_options(settings, rng),
            rng=rng,
            demand=lambda: _sum(others(), Demand(metrics.in_flight, metrics.answered)),
            name="" if service.name == DEFAULT else service.name,
        )
        self.recorder = Recorder(self.fleet, metrics)
        """Records the traffic."""
        self._admin: ASGIFramework | None = None

    def admin(self, whole: Whole, role: str) -> ASGIFramework:
        """Return the application for the admin paths of this service. It is made when it is first wanted.

        Args:
            whole: The load balancer that the service belongs to.
            role: The role that `/lb/health` shows; empty: there are no others that could have it.
        """
        if self._admin is None:
            settings = self.service.settings
            self._admin = create_admin(
                self.fleet,
                self._served.metrics,
                self.events,
                settings.admin_token,
                recorder=self.recorder,
                routing=lambda: _routing(self.service.settings),
                role=role,
                whole=whole,
            )
        return self._admin

    async def begin(self, serving: Collection[str] = ()) -> None:
        """Start all parts, and adopt or start the replicas: see `Fleet.open`."""
        fleet, metrics = self.fleet, self._served.metrics
        metrics.watch_replicas(fleet.census, fleet.versions, lambda: fleet.size)
        metrics.watch_pause(lambda: fleet.pauser.left)
        await self._equip(self.service.settings)
        await fleet.open(serving)

    async def configure(self, service: ServiceSettings) -> None:
        """Go by other options: see `Fleet.configure`."""
        await self._equip(service.settings)
        try:
            await self.fleet.configure(fleet_options(service.settings, self._rng))
            self.service = service
        finally:
            await self._equip(self.service.settings)

    async def until_up(self) -> None:
        """Return when a replica is in rotation, or the service sleeps.

        Raises:
            BackendError: Each has failed once.
        """
        board = self.fleet.board

        def is_up() -> bool:
            return not board.size or bool(board.publication.snapshot.upstreams)

        await board.until(lambda: is_up() or all(one.downs for one in board.members()))
        if not is_up():
            raise BackendError(board.trouble)

    def stopping(self) -> None:
        """End what has no end by itself: streams to clients, and a pause."""
        self.events.close()
        self.fleet.output.close()
        self.fleet.pauser.resume("the load balancer stops")

    async def end(self, *, keep: bool = False, deposed: bool = False, forget: bool = False) -> None:
        """End all parts.

        Args:
            keep: Leave the replicas running.
            deposed: Leave all as it is, at once, because somebody else keeps the replicas.
            forget: Remove what should run, too, because the service is gone for good.

        Raises:
            BackendError: Replicas could not be stopped.
        """
        try:
            if forget:
                await self.fleet.retire(forget=True)
            await self.fleet.close(keep=keep, deposed=deposed)
        finally:
            await self._announcing.aclose()
            await self._stack.aclose()

    async def _equip(self, settings: Settings) -> None:
        """Give options to the parts beside the fleet. With `--members-path`, replicas hear of each other."""
        self._prober.configure(_check(settings))
        self._backend.configure(self._token if settings.members_path else None, settings.stop_timeout)
        path, timeout = settings.members_path, settings.heartbeat_timeout
        if (path, timeout) == self._announced:
            return
        self._announced = path, timeout
        await self._announcing.aclose()
        if path:
            board = self.fleet.board
            client = await self._announcing.enter_async_context(MembersClient(path, self._token, timeout))
            # Versions rise also from one run to the next: a change takes longer than a millisecond.
            announcer = Announcer(client.send, board.membership, int(wall_time() * 1000), self._rng)
            board.on_change.append(announcer.notice)
            announcer.start()
            self._announcing.callback(board.on_change.remove, announcer.notice)
            self._announcing.push_async_callback(announcer.close)


def fleet_options(settings: Settings, rng: random.Random) -> FleetOptions:
    """Return those options of a service that concern its fleet."""
    return FleetOptions(
        snapshots(settings, rng),
        service=settings.service_spec(),
        replicas=settings.replicas,
        capacity=_room(settings),
        timing=_timing(settings),
        weights=parse_weights(settings.weights),
        scaling=_scaling(settings),
        before=settings.before or "",
        copies_state=bool(settings.members_path),
    )


def _routing(settings: Settings) -> Routing:
    return Routing(settings.policy, settings.hash_on, settings.load_factor)


def _sum(one: Demand, other: Demand) -> Demand:
    return Demand(one.in_flight + other.in_flight, one.answered + other.answered)


def _check(settings: Settings) -> Check:
    return Check(
        settings.heartbeat_path,
        settings.heartbeat_timeout,
        settings.heartbeat_host,
        parse_statuses(settings.heartbeat_status),
    )


def _timing(settings: Settings) -> Timing:
    return Timing(
        interval=settings.heartbeat_interval,
        max_fail_count=settings.max_fail_count,
        start=settings.start_timeout,
        before=settings.before_timeout,
        drain=settings.drain_timeout,
        stop=settings.stop_timeout,
        eject_after=settings.eject_after,
        eject=settings.eject_time,
        slow_start=settings.slow_start,
        response=settings.response_timeout,
    )


def _scaling(settings: Settings) -> Rules | None:
    """The limits within which N follows the load; None: it does not."""
    if not settings.target_concurrency:
        return None
    return Rules(
        target=settings.target_concurrency,
        least=settings.min_replicas,
        most=_room(settings),
        window=settings.scale_window,
        panic_window=settings.panic_window,
        sleep_after=settings.sleep_after,
    )


def _room(settings: Settings) -> int:
    """The largest number of replicas that the ring and the options allow."""
    if settings.policy != "consistent-hash":
        return settings.max_replicas
    return min(settings.max_replicas, capacity(settings.ring))
