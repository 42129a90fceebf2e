"""The playground's session, which begins with a first change and lasts while a page keeps polling.

Nothing of a session is stored. When it ends, its traffic stops, its faults heal, and the configured routing
returns. All open pages share one session.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.config.services import is_default_sample
from loadbalancer.errors import BadRequestError, ConflictError
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.playground.choices import get_choice_name, list_choices
from loadbalancer.platform.playground.clicked_faults import ClickedFaults
from loadbalancer.platform.playground.experiment import Experiment
from loadbalancer.platform.playground.faults import Fault, FaultClient
from loadbalancer.platform.playground.lanes import describe_lanes, describe_waits
from loadbalancer.platform.playground.reset import reset_sample
from loadbalancer.platform.playground.story import Step, Story, describe_fault, describe_routing_changes
from loadbalancer.platform.playground.stretch import find_detour
from loadbalancer.platform.playground.suggestions import (
    NO_REPLICA_SUGGESTION,
    describe_outage,
    suggest_click,
    suggest_comparison,
)
from loadbalancer.platform.playground.traffic import MAX_RATE, USERS, TrafficGenerator, build_traffic_url
from loadbalancer.platform.playground.user_ring import UserRing
from loadbalancer.routing import policy_table
from loadbalancer.routing.ring import PRESETS
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.util.lazy_imports import aiohttp, load_aiohttp
from loadbalancer.util.tasks import BackgroundTasks
from loadbalancer.util.waiting import wait_for_first

IDLE_SECONDS = 10.0
"""A session ends when no page has polled for this long."""

EXPERIMENT_IDLE_SECONDS = 2.0
"""An experiment sends nothing while no page has polled for this long, because it takes much CPU time."""

STORY_SECONDS = 300.0
"""Without a session, the page shows only the steps of this long."""

MAX_EXPERIMENTS = 4
"""This many results fit side by side."""

CHECK_INTERVAL_SECONDS = 1.0

HEDGE_AFTER_SECONDS = 0.05

POLICIES = tuple(policy_table.POLICIES)


class PlaygroundSettings(BaseModel):
    """The values of the page's controls. None stands for the service's configured value."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    sending: bool = False
    rate: int = Field(default=20, ge=1, le=MAX_RATE)
    users: bool = True
    policy: str | None = None
    ring: str | None = None
    bounded: bool | None = None
    hedging: bool | None = None

    def build_override(self, configured: RequestOptions) -> dict[str, object]:
        """Return the service options in which these settings differ from the configured ones.

        Raises:
            BadRequestError: The policy or the ring is not among the choices.
        """
        options: dict[str, object] = {}

        for option, name, built_in, value in (
            ("policy", self.policy, POLICIES, configured.policy),
            ("ring", self.ring, PRESETS, configured.ring),
        ):
            if name in (None, get_choice_name(value)):
                continue
            if name not in built_in:
                choices = ", ".join(list_choices(built_in, value))
                raise BadRequestError(f"the {option} is unknown; choose one of {choices}")
            options[option] = name

        if self.bounded not in (None, configured.load_factor > 0):
            options["load_factor"] = RequestOptions.model_fields["load_factor"].default if self.bounded else 0
        if self.hedging not in (None, configured.hedge_after > 0):
            options["hedge_after"] = HEDGE_AFTER_SECONDS if self.hedging else 0.0
        return options

    def describe_traffic(self) -> str:
        """Return the traffic in words, or an empty string if none is sent."""
        source = f"from {len(USERS)} named users" if self.users else "without a key"
        return f"{self.rate} requests per second {source}" if self.sending else ""


def find_sample(control: Control) -> ServiceController | None:
    """Return the default sample's controller, unless a request could reach any other application."""
    if list(control.controllers) != [DEFAULT_SERVICE] or control.context.shutdown.requested.is_set():
        return None

    controller = control.controllers[DEFAULT_SERVICE]
    if not controller.has_version:
        return None

    versions = {
        version.number: version.spec
        for replica in controller.pool.replica_set.replicas
        for version in (replica.version, replica.target)
    }
    specs = (controller.pool.running_spec, controller.service.configured_spec, *versions.values())
    return controller if all(map(is_default_sample, specs)) else None


class PlaygroundSession:
    """Holds everything that the playground has changed, and undoes it in `close`.

    Args:
        retries: The service's live counts of retries, by reason.
    """

    def __init__(self, controller: ServiceController, retries: Counter[str], story: Story) -> None:
        self.id = new_token(4)
        self.controller = controller
        self.settings = PlaygroundSettings()
        self._override: dict[str, object] = {}
        self._configured_routing = self._get_configured_routing()
        self._story = story
        self._experiment: Experiment | None = None
        self._tasks = BackgroundTasks()
        self._retries = retries
        self._earlier_retries = retries.copy()

        self._client = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(total=None),  # The proxy's own timeouts apply.
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"User-Agent": "loadbalancer-playground"},
        )
        self.traffic = TrafficGenerator(
            self._client,
            build_traffic_url(controller.published.settings),
            lambda user: find_detour(controller.pool.snapshot, user),
        )
        self.faults = FaultClient(self._client, controller.token)

    def update(self, change: PlaygroundSettings) -> None:
        """Apply the fields that `change` sets."""
        self.follow_config()

        settings = self.settings.model_copy(update=change.model_dump(exclude_unset=True))
        override = settings.build_override(self.controller.service.effective_config.requests)

        if override != self._override:
            before = self.controller.published.settings
            self.controller.override_routing(override)
            self._override = override
            for step in describe_routing_changes(before, self.controller.published.settings):
                self._story.add(step)

        if (traffic := settings.describe_traffic()) != self.settings.describe_traffic():
            text = f"You started to send {traffic}." if traffic else "The traffic stopped."
            self._story.add(Step("traffic", "busy", text))

        self.settings = settings
        if settings.sending:
            self.traffic.start(settings.rate, has_users=settings.users)
        else:
            self.traffic.stop()

    def follow_config(self) -> None:
        """End the page's choices for routing if the configured routing has changed, which they would hide."""
        configured = self._get_configured_routing()
        if configured == self._configured_routing:
            return

        self._configured_routing = configured
        self.settings = PlaygroundSettings(
            sending=self.settings.sending, rate=self.settings.rate, users=self.settings.users
        )
        if self._override:
            self.stop_experiment()
            self.controller.override_routing({})
            self._override = {}
            text = "The configured routing has changed, and replaces your choices on this page."
            self._story.add(Step("configuration", "busy", text))

    def _get_configured_routing(self) -> tuple[object, ...]:
        options = self.controller.service.effective_config.requests
        return options.policy, options.ring, options.load_factor, options.hedge_after

    def check_no_experiment(self) -> None:
        """Raise `ConflictError` during an experiment, whose result has to belong to its settings."""
        if self._experiment is not None and self._experiment.is_running:
            raise ConflictError("an experiment is running; wait for its result, or stop it")

    def start_experiment(self, number: int, is_watched: Callable[[], bool]) -> Experiment:
        """Replace the steady traffic with an experiment, which sends only while a page is watching."""
        self.stop_requests()
        self._experiment = experiment = Experiment(number, self.controller, self.faults.get_serving_faults())
        self._story.add(Step("experiment", "busy", f"You started run {number} of the experiment."))

        async def run_and_summarize() -> None:
            try:
                await experiment.run(self.traffic, is_watched)
            finally:
                self._story.add(experiment.summarize())

        self._tasks.start(run_and_summarize(), "playground experiment")
        return experiment

    def stop_experiment(self) -> None:
        if self._experiment is not None:
            self._experiment.stop()

    def stop_requests(self) -> None:
        """Stop the steady traffic and the experiment. Requests in flight continue."""
        self.settings = self.settings.model_copy(update={"sending": False})
        self.traffic.stop()
        self.stop_experiment()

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
        self.stop_requests()
        if self._override:
            self.controller.override_routing({})

        async with self._client:
            await self.faults.heal_all()
            self._story.clicked_faults.end_all()
            await self._tasks.cancel()
            await self.traffic.close()


class Playground:
    """Executes the page's commands. Each raises `ConflictError` unless only the default sample runs."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._session: PlaygroundSession | None = None
        self._watched_at = 0.0
        """The event loop time of the last poll or command."""

        self._story = Story()
        self._user_ring = UserRing()
        self._experiments: deque[Experiment] = deque(maxlen=MAX_EXPERIMENTS)
        self._resets = 0
        self._is_resetting = False

        self._lock = asyncio.Lock()
        """Orders the changes, so that a renewal cannot bring back a fault that has just been healed."""

    def get_clicked_faults(self) -> ClickedFaults | None:
        """Return the record of the clicks, or None if the playground is unavailable."""
        return self._story.clicked_faults if find_sample(self._control) else None

    def poll(self, session_id: str, after: int) -> dict[str, object] | None:
        """Keep the session alive, and return the page's state, or None if the playground is unavailable.

        Args:
            session_id: The session that the page knows.
            after: The number of the last request result that the page has of that session.
        """
        controller = find_sample(self._control)
        if controller is None:
            return None

        self._watch(controller)
        now, session, replica_set = self._watched_at, self._session, controller.pool.replica_set
        settings = session.settings if session else PlaygroundSettings()
        options, configured = controller.published.settings, controller.service.effective_config.requests
        has_user_keys = settings.users and options.hash_on == "request-id"
        ring = controller.pool.snapshot.ring if has_user_keys else None
        members = {replica.number: replica.hostname for replica in replica_set.members()}

        policy = policy_table.describe_policy(options.policy)
        faults = session.faults.get_faults() if session else {}
        serving_faults = session.faults.get_serving_faults() if session else {}
        outage = describe_outage(serving_faults, len(members))
        next_click = suggest_click(faults, is_sending=settings.sending, is_outage=outage is not None)
        next_run = suggest_comparison(options, [run.options for run in self._experiments])

        return {
            **settings.model_dump(),
            "policy": get_choice_name(options.policy),
            "policies": list_choices(POLICIES, configured.policy),
            "ring": get_choice_name(options.ring),
            "rings": list_choices(PRESETS, configured.ring),
            "policy_summary": policy.summary,
            "has_ring": policy.uses_ring,
            "bounded": options.load_factor > 0,
            "hedging": options.hedge_after > 0,
            "now": now,
            "session": session.describe(after if session.id == session_id else 0) if session else None,
            "steps": [step for step in self._story.steps if session or now - step.at < STORY_SECONDS],
            "waits": describe_waits(replica_set, self._story.ejections, now),
            "outage": outage,
            "next_click": next_click if members else NO_REPLICA_SUGGESTION,
            "next_run": next_run if members else NO_REPLICA_SUGGESTION,
            "clicked": sorted(self._story.clicked_faults.hostnames),
            "lanes": describe_lanes(replica_set, USERS if has_user_keys and settings.sending else ()),
            "has_user_keys": has_user_keys,
            "user_ring": self._user_ring.describe(ring, controller.pool.ring_history.changes, members),
            "queued": self._control.context.registry.metrics.waiting,
            "experiments": [experiment.describe() for experiment in self._experiments],
            "resets": self._resets,
            "resetting": self._is_resetting,
        }

    async def update(self, change: PlaygroundSettings) -> None:
        async with self._lock:
            # An unknown name must not even open a session.
            change.build_override(self._require_sample().service.effective_config.requests)

            session = await self._open_session()
            session.check_no_experiment()
            session.update(change)

    async def inject(self, hostname: str, fault: Fault) -> None:
        async with self._lock:
            replica = self._require_sample().pool.replica_set.get_member(hostname)
            session = await self._open_session()
            session.check_no_experiment()

            # The step gets its time first, because the pool may notice a crash before the replica responds.
            step = describe_fault(hostname, fault)
            with self._story.clicked_faults.record(replica, fault):
                await session.faults.inject(replica, fault)
            self._story.add(step)

    async def start_experiment(self) -> None:
        async with self._lock:
            if not self._require_sample().pool.snapshot.upstreams:
                raise ConflictError("no replica is in rotation; add or heal one, or reset the playground")

            session = await self._open_session()
            session.check_no_experiment()

            number = self._experiments[-1].number + 1 if self._experiments else 1
            self._experiments.append(
                session.start_experiment(number, lambda: self._idle_seconds < EXPERIMENT_IDLE_SECONDS)
            )

    def stop_experiment(self) -> None:
        self._require_sample()
        if self._session is not None:
            self._session.stop_experiment()

    async def reset(self) -> None:
        """End the session, and return the sample and the page to their first start."""
        async with self._lock:
            controller = self._require_sample()

            self._is_resetting = True
            try:
                await self._close_session()
                await reset_sample(controller)
            finally:
                self._is_resetting = False

            self._story.steps.clear()
            self._story.clicked_faults.clear()
            self._experiments.clear()
            self._resets += 1

    def _watch(self, controller: ServiceController) -> None:
        """Note that a page is open. The story begins with the first one."""
        self._watched_at = asyncio.get_running_loop().time()

        observers = controller.pool.replica_set.observers
        if self._story not in observers:
            observers.append(self._story)

            # The status monitor is an earlier observer, so it has already recorded such a crash.
            self._story.on_clicked_crash = controller.sampler.monitor.crash_suspects.discard_crash

    @property
    def _idle_seconds(self) -> float:
        return asyncio.get_running_loop().time() - self._watched_at

    def _require_sample(self) -> ServiceController:
        controller = find_sample(self._control)
        if controller is None:
            raise ConflictError(
                "the playground works only while the default sample is the only service; "
                "start another load balancer to try it"
            )
        return controller

    async def _open_session(self) -> PlaygroundSession:
        await load_aiohttp()
        controller = self._require_sample()
        self._watch(controller)

        if self._session is None:
            self._session = PlaygroundSession(
                controller, self._control.context.registry.metrics.counters.retries, self._story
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
                session.stop_requests()

        context.registry.on_change.append(stop_unless_sample)
        try:
            with session.controller.pool.replica_set.watch(stop_unless_sample):
                while self._may_continue(session):
                    session.follow_config()
                    async with self._lock:
                        await session.faults.renew()
                    await wait_for_first(
                        work=context.shutdown.requested.wait(), timeout=CHECK_INTERVAL_SECONDS
                    )
        finally:
            context.registry.on_change.remove(stop_unless_sample)
            is_idle = self._idle_seconds >= IDLE_SECONDS
            async with self._lock:
                if session is self._session:
                    await self._close_session()
                    if is_idle:
                        text = "No page was watching, so your traffic, faults and settings ended."
                        self._story.add(Step("idle", "busy", text))

    def _may_continue(self, session: PlaygroundSession) -> bool:
        is_watched = self._idle_seconds < IDLE_SECONDS
        return is_watched and session is self._session and find_sample(self._control) is session.controller
