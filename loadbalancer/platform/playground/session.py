"""The playground's session, which begins with a first change and lasts while a page keeps polling.

Nothing of a session is stored. When it ends, its traffic stops, its faults heal, and the configured policy
returns. All open pages share one session.
"""

import asyncio
from collections import Counter
from typing import Any

import aiohttp
from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.config.services import DEFAULT_SERVICE, is_default_sample
from loadbalancer.errors import BadRequestError, ConflictError
from loadbalancer.fleet.core import Fleet
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.playground.faults import Fault, FaultClient
from loadbalancer.platform.playground.traffic import MAX_RATE, TrafficGenerator, build_traffic_url
from loadbalancer.routing import policy_table
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.util.waiting import wait_for_first

IDLE_SECONDS = 10.0
"""A session ends when no page has polled for this long."""

CHECK_INTERVAL_SECONDS = 1.0

HEDGE_AFTER_SECONDS = 0.05

POLICIES: tuple[str, ...] = tuple(policy_table.POLICIES)


class PlaygroundSettings(BaseModel):
    """The values of the page's controls. None stands for the service's configured value."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    sending: bool = False
    rate: int = Field(default=20, ge=1, le=MAX_RATE)
    users: bool = True
    policy: str | None = None
    hedging: bool | None = None

    @property
    def routing_options(self) -> dict[str, object]:
        """The service options that these settings override."""
        options: dict[str, object] = {}
        if self.policy is not None:
            options["policy"] = self.policy
        if self.hedging is not None:
            options["hedge_after"] = HEDGE_AFTER_SECONDS if self.hedging else 0.0
        return options


def find_sample(control: Control) -> ServiceController | None:
    """Return the default sample's controller, unless a request could reach any other application."""
    if list(control.controllers) != [DEFAULT_SERVICE] or control.context.shutdown.requested.is_set():
        return None

    controller = control.controllers[DEFAULT_SERVICE]
    if not controller.has_version:
        return None

    versions = {
        version.number: version.spec
        for replica in controller.fleet.replica_set.replicas
        for version in (replica.version, replica.target)
    }
    specs = (controller.fleet.running_spec, controller.service.configured_spec, *versions.values())
    return controller if all(map(is_default_sample, specs)) else None


class PlaygroundSession:
    """Holds everything that the playground has changed, and undoes it in `close`.

    Args:
        retries: The service's live counts of retries, by reason.
    """

    def __init__(self, controller: ServiceController, retries: Counter[str]) -> None:
        self.id = new_token(4)
        self.controller = controller
        self.settings = PlaygroundSettings()
        self._retries = retries
        self._earlier_retries = retries.copy()

        self._client = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(total=None),  # The proxy's own timeouts apply.
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"User-Agent": "loadbalancer-playground"},
        )
        self.traffic = TrafficGenerator(self._client, build_traffic_url(controller.published.settings))
        self.faults = FaultClient(self._client, controller.token)

    def update(self, change: PlaygroundSettings) -> None:
        """Apply the fields that `change` sets."""
        settings = self.settings.model_copy(update=change.model_dump(exclude_unset=True))
        if settings.routing_options != self.settings.routing_options:
            self.controller.override_routing(settings.routing_options)

        self.settings = settings
        if settings.sending:
            self.traffic.start(settings.rate, has_users=settings.users)
        else:
            self.traffic.stop()

    def describe(self, after: int) -> dict[str, object]:
        traffic = self.traffic
        retries = self._retries - self._earlier_retries
        return {
            "id": self.id,
            "completed": traffic.completed,
            "failed": traffic.failed,
            "in_flight": traffic.in_flight,
            "retries": retries.total() - retries["hedge"],
            "hedges": retries["hedge"],
            "results": [result for result in traffic.results if result.number > after],
            "faults": self.faults.describe(),
        }

    async def close(self) -> None:
        self.traffic.stop()
        if self.settings.routing_options:
            self.controller.override_routing({})

        async with self._client:
            await self.faults.heal_all()
            await self.traffic.close()


class Playground:
    """Executes the page's commands. Each raises `ConflictError` unless only the default sample runs."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._session: PlaygroundSession | None = None
        self._expires_at = 0.0
        self._lock = asyncio.Lock()
        """Orders the changes, so that a renewal cannot bring back a fault that has just been healed."""

    def poll(self, session_id: str, after: int) -> dict[str, object] | None:
        """Keep the session alive, and return the page's state, or None if the playground is unavailable.

        Args:
            session_id: The session that the page knows.
            after: The number of the last request result that the page has of that session.
        """
        controller = find_sample(self._control)
        if controller is None:
            return None

        now = asyncio.get_running_loop().time()
        self._expires_at = now + IDLE_SECONDS

        session = self._session
        settings = session.settings if session else PlaygroundSettings()
        options = controller.published.settings
        return {
            **settings.model_dump(),
            "policy": policy_table.describe_policy(options.policy).name,
            "policies": POLICIES,
            "hedging": options.hedge_after > 0,
            "now": now,
            "session": session.describe(after if session.id == session_id else 0) if session else None,
        }

    async def update(self, change: PlaygroundSettings) -> None:
        if change.policy not in (None, *POLICIES):
            raise BadRequestError(f"the policy is unknown; choose one of {', '.join(POLICIES)}")

        async with self._lock:
            self._open_session().update(change)

    async def inject(self, hostname: str, fault: Fault) -> None:
        async with self._lock:
            replica = self._require_sample().fleet.replica_set.get_member(hostname)
            await self._open_session().faults.inject(replica, fault)

    async def reset(self) -> None:
        """End the session, and return to the replicas with which the sample starts."""
        async with self._lock:
            fleet = self._require_sample().fleet
            await self._close_session()
            await _restore_replicas(fleet)

            # Even a replica without a fault has a penalty if it has lost to a hedge.
            for upstream in fleet.snapshot.upstreams:
                upstream.penalty = None

    def _require_sample(self) -> ServiceController:
        controller = find_sample(self._control)
        if controller is None:
            raise ConflictError(
                "the playground works only while the default sample is the only service; "
                "start another load balancer to try it"
            )
        return controller

    def _open_session(self) -> PlaygroundSession:
        controller = self._require_sample()
        self._expires_at = asyncio.get_running_loop().time() + IDLE_SECONDS

        if self._session is None:
            self._session = PlaygroundSession(
                controller, self._control.context.registry.metrics.counters.retries
            )
            self._control.tasks.start(self._maintain(self._session), "playground")
        return self._session

    async def _close_session(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _maintain(self, session: PlaygroundSession) -> None:
        """Renew the faults of a session until it has to end, and then close it."""
        context = self._control.context

        # Another application must get none of the requests, so this cannot wait for the next check.
        def stop_unless_sample() -> None:
            if find_sample(self._control) is not session.controller:
                session.update(PlaygroundSettings(sending=False))

        context.registry.on_change.append(stop_unless_sample)
        try:
            with session.controller.fleet.replica_set.watch(stop_unless_sample):
                while self._may_continue(session):
                    async with self._lock:
                        await session.faults.renew()
                    await wait_for_first(
                        work=context.shutdown.requested.wait(), timeout=CHECK_INTERVAL_SECONDS
                    )
        finally:
            context.registry.on_change.remove(stop_unless_sample)
            async with self._lock:
                if session is self._session:
                    await self._close_session()

    def _may_continue(self, session: PlaygroundSession) -> bool:
        is_watched = asyncio.get_running_loop().time() < self._expires_at
        return is_watched and session is self._session and find_sample(self._control) is session.controller


async def _restore_replicas(fleet: Fleet[Any]) -> None:
    replica_set = fleet.replica_set
    if replica_set.options.scaling is not None:
        return

    numbers = range(1, replica_set.options.replicas + 1)
    wanted = [f"{replica_set.hostname_prefix}-{number}" for number in numbers]
    members = await fleet.members()

    # The others leave first, because one of them may have the ring number of a missing replica.
    if extra := [hostname for hostname in members if hostname not in wanted]:
        await fleet.remove(len(extra), extra)
    if missing := [hostname for hostname in wanted if hostname not in members]:
        await fleet.add(len(missing), missing)
