"""Has the services follow the plan: a keeper for each, and each address with its owner.

Every step follows from the plan and from what the keepers have attained, and nothing from the command that
made the plan. So a load balancer that starts, or takes over, in the middle of an `apply` goes on with it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterable
from contextlib import AbstractContextManager, suppress
from typing import Any

import structlog

from loadbalancer.configuration import DEFAULT, ServiceSettings
from loadbalancer.control.common import Common
from loadbalancer.control.handover import handed_over
from loadbalancer.control.keeper import Keeper, Start
from loadbalancer.control.plan import Entry, Plan, by_name
from loadbalancer.errors import BackendError, DeposedError, EngineAwayError
from loadbalancer.fleet.backends.base import Backend
from loadbalancer.fleet.ledger import Ledger
from loadbalancer.pacing import give_way
from loadbalancer.tasks import Jobs, Service, result_of

STEP = 0.05
"""Seconds between two looks at the services while users wait for them."""

SLOW_STEP = 1.0
"""The same at other times."""

log = structlog.get_logger("loadbalancer")


class Keepers:
    """The keepers of all services.

    Args:
        common: What the load balancer has in every role.
        store: Keeps the plan.
        make: Makes the keeper of a service.
    """

    def __init__(self, common: Common, store: Backend, make: Callable[[Entry], Keeper]) -> None:
        self._common = common
        self._make = make
        self.by_name: dict[str, Keeper] = {}
        """The keepers of the services in the plan, in its order."""
        self.ledger = Ledger(Plan(), store, self._obey)
        self._present: dict[str, Entry] = {}
        self._wanted: dict[str, Entry] = {}
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """One thing at a time happens to a service."""
        self._jobs = Jobs(BackendError)
        self._loop = Service(self._run, "services")
        self._news = asyncio.Event()
        self._begun = False
        self._logged: Collection[str] = ()

    @property
    def mistakes(self) -> list[str]:
        """What keeps services from the plan, a sentence for each."""
        return [
            f"{name}: {mistake}"
            for name, keeper in self.by_name.items()
            if (mistake := keeper.mistake(waits=self._waits(name)))
        ]

    async def begin(self, plan: Plan, start: Start) -> None:
        """Go on with a plan. A service that cannot begin is tried again and again.

        Raises:
            BackendError: None can begin, or the engine is away.
        """
        await self.ledger.edit(lambda _: handed_over(plan, {}))
        names = [name for name in self.by_name if not self._leaves(name)]
        for name in names:
            self.by_name[name].begins_with(start)
        await self._each(names, self._tend)
        if self._common.shutdown.asked.is_set():
            return
        failed = {name: self.by_name[name].error for name in names if not self.by_name[name].is_open}
        for name, error in failed.items():
            if len(failed) == len(names) or isinstance(error, EngineAwayError | DeposedError):
                raise BackendError(str(error) if name == DEFAULT else f"service {name}: {error}")
        await self._hand_over()
        await self.ledger.open()
        self._begun = True
        for keeper in self.by_name.values():
            keeper.show()
            await give_way()
        self._loop.start()

    async def edit(self, change: Callable[[Plan], Plan]) -> None:
        """Come to the next plan. `settle` follows."""
        await self.ledger.edit(lambda plan: self._handed_over(change(plan)))

    async def settle(self) -> None:
        """Try all that the plan asks for. Return when each service is as it should be, or has a mistake."""
        names = [
            name
            for name, entry in self._wanted.items()
            if self._waits(name) or self._locks[name].locked() or not self.by_name[name].rests_with(entry)
        ]
        await self._each(names, self._tend)
        while True:
            undecided = [
                name
                for name in self._wanted
                if self.by_name[name].is_under_way(waits=self._waits(name)) and name in names
            ]
            await self._hand_over()
            if not undecided:
                break
            await asyncio.sleep(STEP)
        await self._each([*filter(self._leaves, self.by_name)], self._tend)
        self._log_mistakes()

    async def forget(self, name: str) -> None:
        """Remove the versions of a service that has left; see `Plan.check_retired`."""
        self.ledger.plan.check_retired(name)
        async with self._locks[name]:
            self.ledger.plan.check_retired(name)
            await self.erase(name)
            await self.ledger.edit(lambda plan: plan.left(name, keeps_versions=False))
        log.info("service forgotten", service=name)

    async def erase(self, name: str) -> None:
        """Remove all that is left of a service without a keeper."""
        await self._make(Entry(name=name)).retire(forget=True)

    async def end(self, *, keep: bool, deposed: bool) -> None:
        """End all keepers; see `Fleet.close`."""
        await self._loop.stop()
        patient = self._common.shutdown.asked.is_set() and not deposed
        await (self._jobs.finish() if patient else self._jobs.cancel())
        await self.ledger.close(deposed=deposed)
        await self._each([*self.by_name], lambda name: self.by_name[name].end(keep=keep, deposed=deposed))

    # -- within --------------------------------------------------------------------------------------

    def _waits(self, name: str) -> bool:
        """Whether a service lacks an address that it should have."""
        wanted, present = self._wanted.get(name), self._present[name]
        if wanted is None or wanted is present:
            return False
        return wanted.strip_path != present.strip_path or not {*wanted.addresses} <= {*present.addresses}

    def _leaves(self, name: str) -> bool:
        """Whether a service is not wanted, and no request reaches it any more."""
        return name not in self._wanted and not self._present[name].addresses

    def _log_mistakes(self) -> None:
        logged, self._logged = self._logged, dict.fromkeys(self.mistakes)
        for mistake in self._logged:
            if mistake not in logged:
                log.error("options not applied", reason=mistake)

    def _handed_over(self, plan: Plan) -> Plan:
        return handed_over(plan, {name: one.attained for name, one in self.by_name.items() if one.is_open})

    async def _hand_over(self) -> None:
        plan = self.ledger.plan
        noted = all(one.options == self._present[name].options for name, one in self.by_name.items())
        if not noted or plan.services != plan.wanted:
            await self.ledger.edit(self._handed_over)

    async def _obey(self) -> None:
        """Give each service of the plan a keeper, and lead requests to them."""
        plan, common = self.ledger.plan, self._common
        new = {}
        for entry in plan.services:
            if entry.name not in self.by_name:
                new[entry.name] = self._make(entry)
                await give_way()
        keepers = {**self.by_name, **new}
        self._present, self._wanted = by_name(plan.services), by_name(plan.wanted)
        self.by_name.clear()
        self.by_name.update((name, keepers[name]) for name in self._present)
        services = {DEFAULT: ServiceSettings(DEFAULT, common.settings, described=False)}
        services.update((name, keepers[name].at(entry)) for name, entry in self._present.items())
        common.directory.follow(services.values())
        self._news.set()

    async def _run(self) -> None:
        """Hand addresses over, let services leave, and try again what has failed."""
        while True:
            self._news.clear()
            await self._hand_over()
            due = [name for name, one in self.by_name.items() if one.is_due(leaves=self._leaves(name))]
            await self._start([name for name in due if not self._locks[name].locked()], self._tend)
            self._log_mistakes()
            await self.ledger.maintain()
            waited_for = any(
                self._waits(name) and one.is_under_way(waits=True) for name, one in self.by_name.items()
            )
            with suppress(TimeoutError):
                async with asyncio.timeout(STEP if waited_for else SLOW_STEP):
                    await self._news.wait()

    async def _tend(self, name: str) -> None:
        """Take the step that the plan asks of a service now."""
        shutdown = self._common.shutdown
        async with self._locks[name]:
            if (keeper := self.by_name.get(name)) is None or shutdown.asked.is_set():
                return
            if not self._leaves(name):
                bringing = keeper.bring(self._wanted.get(name) or self._present[name])
                # A cancelled start may leave something behind, so it gets time to end by itself first.
                await shutdown.unless_out_of_time(bringing, self._common.settings.stop_timeout)
                if self._begun:
                    keeper.show()
                return
            error = None
            try:
                kept = await keeper.retire()
                await self.ledger.edit(lambda plan: plan.left(name, keeps_versions=kept))
            except BackendError as failure:
                error = failure
            if name in self.by_name:  # It is wanted again, or something is left of it.
                self.by_name[name] = self._make(self._present[name])
                self.by_name[name].note(error, again=True)

    async def _start(
        self, names: Iterable[str], work: Callable[[str], Coroutine[Any, Any, None]]
    ) -> "list[asyncio.Task[None]]":
        tasks = []
        for name in names:
            with named(name):
                tasks.append(self._jobs.start(work(name), f"service {name}"))
            await give_way()
        return tasks

    async def _each(self, names: Iterable[str], work: Callable[[str], Coroutine[Any, Any, None]]) -> None:
        """Do work for several services at once. When all is done, raise the first error."""
        if tasks := await self._start(names, work):
            await asyncio.wait(tasks)
        for task in tasks:
            result_of(task)


def named(service: str) -> AbstractContextManager[None]:
    """Have all log lines inside `with`, and of tasks that are started there, name a service."""
    return structlog.contextvars.bound_contextvars(**({} if service == DEFAULT else {"service": service}))
