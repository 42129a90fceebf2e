"""Carries out deployments: shows the fleet to the decider, and carries out its orders.

`deployment` decides. An order is nothing but another version that a replica should have; the fleet replaces
it. Before that, what should run is written down, so that a later load balancer goes on with the deployment.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import zip_longest
from typing import Any, Protocol

import structlog

from loadbalancer.errors import (
    BackendError,
    BadRequestError,
    ClosingError,
    ConflictError,
    EngineAwayError,
    LoadBalancerError,
)
from loadbalancer.fleet.backends.base import Backend, Instance
from loadbalancer.fleet.beforehand import Beforehand
from loadbalancer.fleet.board import Board
from loadbalancer.fleet.changed_options import between
from loadbalancer.fleet.deployment import BAKE, Decider, Plan, Replace, Seen, Stage
from loadbalancer.fleet.deployment_request import DeploymentRequest
from loadbalancer.fleet.document import KEPT, Document, Progress
from loadbalancer.fleet.names import command
from loadbalancer.fleet.replica import Replica, State
from loadbalancer.fleet.state import DeploymentState, KnownVersion, VersionState, written
from loadbalancer.fleet.timing import Timing
from loadbalancer.fleet.traffic import Traffic
from loadbalancer.fleet.waiting import first_of
from loadbalancer.fleet.writer import WRITE_AGAIN
from loadbalancer.service.version import FIRST_VERSION, ServiceSpec, Version
from loadbalancer.surroundings import WallClock, date_of
from loadbalancer.tasks import Jobs, Service, result_of

TICK = 0.1
"""Maximum seconds between two steps of a running deployment. An event causes a step at once."""

ANSWER_WITHIN = 3.0
"""Maximum seconds until `ask` returns. If an image is still being pulled, the pull continues."""

ASKED = "a user asked for it"

log = structlog.get_logger("loadbalancer.fleet")


class DeploymentObserver(Protocol):
    """Receives each stage of a deployment; see `Journal`."""

    def deployment_event(self, deployment: DeploymentState) -> None:
        """Record a stage."""


def _future() -> "asyncio.Future[None]":
    return asyncio.get_running_loop().create_future()


@dataclass(eq=False)
class Deployment:
    """A deployment, with its two versions.

    Args:
        id: 1, 2, 3 … in the order of deployments.
        decider: Decides on it.
        old: The version before.
        new: The version that is deployed.
        since: When its stage began.
        stage: The last stage that `note_stage` saw.
        prepared: Whether the image of the new version is known, and replicas may be replaced.
    """

    id: int
    decider: Decider
    old: Version
    new: Version
    since: datetime
    stage: Stage = Stage.IDLE
    prepared: bool = False
    announced: Stage = Stage.IDLE
    """The last stage that was announced."""
    answered: bool = False
    """Whether the user got an answer before the preparation ended."""
    beforehand: Beforehand | None = None
    """The command that runs before the first replica is replaced; None: there is none."""
    begun: "asyncio.Future[None]" = field(default_factory=_future)
    """Resolved when that command starts."""
    withdrawn: "asyncio.Future[None]" = field(default_factory=_future)
    """Resolved to give up the preparation."""

    def __post_init__(self) -> None:
        self.traffic = Traffic(self.old.number, self.new.number)

    @property
    def running(self) -> bool:
        """Whether work is left."""
        return self.decider.running or not self.prepared

    def note_stage(self, now: datetime) -> bool:
        """Note when a new stage began, and return whether one did."""
        if self.decider.stage is self.stage:
            return False
        self.stage, self.since = self.decider.stage, now
        return True

    @property
    def ended_as_wanted(self) -> bool:
        """Whether it is done, or a user has gone back from it."""
        gone_back = self.stage is Stage.ROLLED_BACK and self.decider.reason == ASKED
        return self.stage is Stage.DONE or gone_back

    def withdraw(self) -> None:
        """Give up the preparation."""
        if not self.withdrawn.done():
            self.withdrawn.set_result(None)

    def progress(self) -> Progress:
        """Return how far it has come."""
        decider, plan = self.decider, self.decider.plan
        return Progress(
            id=self.id,
            # After a restart, an unfinished canary is baked again.
            stage=Stage.REPLACING if decider.forward else decider.stage,
            since=self.since,
            reason=decider.reason,
            old=plan.old,
            new=plan.new,
            batch=plan.batch,
            canary=plan.canary,
            bake=plan.bake,
        )


class Deployer:
    """Carries out deployments, one at a time, and knows the versions.

    Args:
        backend: Finds images.
        board: The replicas.
        order: Gives a replica another version.
        keep: Writes down what should run.
        observer: Receives each stage.
        timing: Limits of the command that runs before a deployment.
        wall: Returns the wall time, in seconds since 1970.
        settled: Called when a deployment has ended as a user wanted: it is done, or a user has gone back.
        name: The name of the service; empty: it is the one without a name.
    """

    def __init__(
        self,
        backend: Backend,
        board: Board,
        order: Callable[[Replica, Version], None],
        keep: Callable[[], Coroutine[Any, Any, None]],
        observer: DeploymentObserver,
        timing: Timing,
        wall: WallClock,
        settled: Callable[[], None],
        name: str = "",
    ) -> None:
        self._backend = backend
        self._timing = timing
        self._board = board
        self._order = order
        self._keep = keep
        self._observer = observer
        self._wall = wall
        self._settled = settled
        self._name = name
        self._only = FIRST_VERSION
        """The version of all replicas before the first deployment."""
        self._deployment: Deployment | None = None
        self._recorded: Deployment | None = None
        """The last deployment that has been prepared."""
        self.good: list[Version] = []
        """The versions that have served, in the order of their numbers."""
        self.since: dict[int, datetime] = {}
        """When each of them first served, as far as that is known."""
        self._jobs = Jobs(LoadBalancerError)
        self._driving = Service(self._drive, "deployments")
        self._news = asyncio.Event()
        self._closing = False
        board.observers.append(self)

    @property
    def version(self) -> Version:
        """The version of replicas that join now."""
        if (deployment := self._deployment) is None:
            return self._only
        return deployment.new if deployment.decider.trusts_new else deployment.old

    @property
    def newest(self) -> Version:
        """The version that all replicas get, if nothing goes wrong."""
        deployment = self._deployment
        return deployment.new if deployment is not None and deployment.decider.forward else self.version

    @property
    def running(self) -> bool:
        """Whether a deployment is under way."""
        return self._deployment is not None and self._deployment.running

    @property
    def versions(self) -> list[Version]:
        """The versions that the document has to have."""
        replicas = self._board.replicas
        # A replica may serve in one version and be about to get another, and the others may have neither.
        present = [version for replica in replicas for version in (replica.target, replica.version)]
        named = [*self.good, *present, self.version]
        if self._recorded is not None:
            named += [self._recorded.old, self._recorded.new]
        return [*{version.number: version for version in named}.values()]

    @property
    def progress(self) -> Progress | None:
        """How far the last deployment has come, for the document."""
        return self._recorded.progress() if self._recorded is not None else None

    # -- for the admin endpoints ------------------------------------------------------------------------

    async def ask(self, request: DeploymentRequest) -> DeploymentState:
        """Begin a deployment. Return its state after the checks that precede the first replacement.

        Raises:
            BadRequestError: No replica of the new version can be started.
            BackendError: The engine does not answer, or cannot keep what should run.
            ConflictError: Another deployment is running.
            ClosingError: The load balancer is shutting down.
        """
        self._refuse_when_closing()
        if (before := self._deployment) is not None and before.running:
            raise ConflictError(
                f"deployment {before.id} is running: wait for its end, or go back "
                f"({command('rollback', self._name)})"
            )
        await self._begin(request.applied_to(self.version.spec), request)
        return self.describe()

    async def bring_out(self, spec: ServiceSpec) -> None:
        """Begin to deploy a service that the options describe, in place of any other deployment.

        If all replicas are down, there is nobody to protect: they start in the new version. A service that
        sleeps wakes up, so that its next client does not meet a version that cannot start.

        Raises:
            BadRequestError: No replica of it can be started.
            BackendError: The engine does not answer, or cannot keep what should run.
        """
        members = self._board.members()
        if not members or any(replica.alive for replica in members):
            await self._begin(spec, DeploymentRequest(bake=BAKE))
            return
        old = self._last_good()
        new = Version(number=self._next_number(), spec=spec, image_id=await self._backend.resolve(spec))
        self._recorded = self._next(Decider(Plan(old.number, new.number), Stage.DONE), old, new)
        for replica in self._board.members():
            self._order(replica, new)
        self._announce()

    async def roll_back(self, to: int | None = None) -> DeploymentState:
        """Start to go back to an earlier version, during a deployment or after it. Do not wait for its end.

        Args:
            to: Number of the version; None: the good one before the present one.

        Raises:
            BadRequestError: There is no such version.
            ConflictError: Another deployment is running.
            ClosingError: The load balancer is shutting down.
        """
        self._refuse_when_closing()
        deployment = self._deployment
        if deployment is not None and to in (None, deployment.old.number) and self._can_turn(deployment):
            deployment.decider.roll_back(ASKED)
            deployment.withdraw()
        else:
            if deployment is not None and deployment.running:
                raise ConflictError(f"deployment {deployment.id} is running: go back first")
            if to is None and deployment is not None and deployment.decider.reason == ASKED:
                raise BadRequestError(  # Whoever asks twice wants to go back once.
                    f"there is no version to go back to: all is at version {self.version.number}, as a user "
                    f"asked; to go further back, name one of `{command('versions', self._name)}`"
                )
            self._return_to(self._earlier(to))
        self._note_stage()
        try:
            await self._keep()
        except BackendError as error:
            log.warning("rollback not written down yet", reason=str(error))
        self._announce()
        self._news.set()
        return self.describe()

    def known_versions(self) -> list[KnownVersion]:
        """Return the versions that `roll_back` can go to, and those of the replicas, the newest first."""
        good = {version.number for version in self.good}
        present = Counter(replica.version.number for replica in self._board.members())
        known = [one for one in self.versions if one.number in good or present[one.number]]
        known.sort(key=lambda version: version.number, reverse=True)
        return [
            KnownVersion(
                one.number,
                one.image,
                one.spec.command,
                written(self.since[one.number]) if one.number in self.since else None,
                one.number == self.version.number,
                one.number in good,
                present[one.number],
                between(older, one) if older else [],
            )
            for one, older in zip_longest(known, known[1:])
        ]

    def describe(self) -> DeploymentState:
        """Return the state of the last deployment."""
        deployment = self._deployment
        members = self._board.members()
        if deployment is None:
            return DeploymentState(
                id=0,
                state=Stage.IDLE.value,
                before=None,
                to=VersionState.of(self._only),
                replaced=0,
                total=len(members),
                reason=None,
                since=None,
            )
        return DeploymentState(
            id=deployment.id,
            state=deployment.decider.stage.value,
            before=VersionState.of(deployment.old),
            to=VersionState.of(deployment.new),
            replaced=sum(replica.version.number == deployment.new.number for replica in members),
            total=len(members),
            reason=deployment.decider.reason,
            since=written(deployment.since),
            command=deployment.beforehand.describe() if deployment.beforehand else None,
        )

    # -- start and end ----------------------------------------------------------------------------------

    def begin(self, version: Version) -> None:
        """Begin with one version."""
        self._only = version

    def resume(self, document: Document, members: Sequence[Replica]) -> None:
        """Go on from a document.

        Args:
            document: What should run.
            members: The replicas, with the instances that were found.
        """
        present = {replica.version.number: replica.version for replica in members}

        def version(number: int) -> Version:
            return present.get(number) or document.version(number)

        self.good = [version(number) for number in document.good]
        self.since = dict(document.since)
        if (progress := document.deployment) is None:
            if members:
                self._only = members[0].version
            elif document.versions:
                self._only = document.versions[-1]
            return
        plan = Plan(progress.old, progress.new, progress.batch, progress.canary, progress.bake)
        stage, reason = progress.stage, progress.reason
        if stage is Stage.DONE and set(present) - {plan.new}:
            stage = Stage.REPLACING
        elif stage is Stage.ROLLED_BACK and set(present) - {plan.old}:
            stage = Stage.ROLLING_BACK
        if stage is Stage.REPLACING and plan.new not in present and plan.new in document.incomplete:
            stage = Stage.ROLLING_BACK
            reason = "the load balancer ended before it had started a replica of the new version"
        decider = Decider(plan, stage, reason)
        for replica in members:
            # After an orderly end nothing is left of any replica, and none has died.
            if replica.instances and not replica.alive and replica.version.number == plan.new:
                decider.died(replica.hostname, plan.new, "it ended while no load balancer was watching")
        deployment = self._deployment = self._recorded = Deployment(
            progress.id,
            decider,
            version(plan.old),
            version(plan.new),
            progress.since,
            decider.stage,
            prepared=True,
            announced=decider.stage,
        )
        if deployment.running:
            log.info("deployment continues", id=deployment.id, stage=decider.stage.value)

    def settle(self, versions: Sequence[Version], members: Sequence[Replica]) -> None:
        """Go back to the version of most replicas, because nothing tells which one should run.

        Args:
            versions: The versions that were found, at least two.
            members: The replicas.
        """
        present = [replica.version.number for replica in members]
        known = {version.number: version for version in versions}
        most = max(known, key=lambda number: (present.count(number), -number))
        other = max(number for number in known if number != most)
        reason = "the load balancer found several versions, and no record of a deployment"
        decider = Decider(Plan(most, other), Stage.ROLLING_BACK, reason)
        self._recorded = self._next(decider, known[most], known[other])

    def note_serving(self) -> None:
        """Note the versions that serve already, also if the document does not, or not yet, call them good."""
        if not self.running:
            for replica in self._board.members():
                if replica.serves:
                    self._note_good(replica.version)

    def start(self) -> None:
        """Start the work."""
        self._driving.start()

    async def close(self) -> None:
        """End all work. The replicas are already leaving, so no successor takes over any more."""
        self._closing = True
        if self._deployment is not None:
            self._deployment.withdraw()
        await self._driving.stop()
        await self._jobs.finish()

    # -- what it is told ----------------------------------------------------------------------------------

    def replica_event(self, event: str, replica: Replica, reason: str | None = None) -> None:
        """Pass events that concern the deployment to the decider (see `board.Observer`)."""
        deployment = self._deployment
        if event == "up" and not self.running:
            self._note_good(replica.version)
        if deployment is None or not deployment.running:
            return
        decider, number, why = deployment.decider, replica.version.number, reason or ""
        # An engine that is away says nothing of a version.
        if event in ("down", "hung") and not self._backend.trouble:
            decider.died(replica.hostname, replica.fallen.number, why)
        elif event == "explained":
            decider.explained(replica.hostname, why)
        elif event == "ejected":
            decider.ejected(replica.hostname, number, *deployment.traffic.tallies(), why)
        self._news.set()

    def attempt_failed(self, replica: Replica, successor: Instance) -> None:
        """Take note that the successor of a living instance could not take over."""
        number, error = successor.version.number, successor.error
        log.warning("replacement failed", replica=replica.hostname, version=number, reason=successor.fault)
        if (deployment := self._deployment) is None:
            return
        now = asyncio.get_running_loop().time()
        if isinstance(error, EngineAwayError):
            deployment.decider.postponed(replica.hostname, now)
        else:
            deployment.decider.failed(replica.hostname, number, successor.fault, now)
        self._news.set()

    # -- within -------------------------------------------------------------------------------------------

    def _refuse_when_closing(self) -> None:
        if self._closing:
            raise ClosingError("the load balancer is shutting down")

    def _can_turn(self, deployment: Deployment) -> bool:
        """Whether going back means to undo the last deployment."""
        stage, plan = deployment.decider.stage, deployment.decider.plan
        if stage is Stage.DONE:
            return plan.old < plan.new and self._served(plan.old)
        return stage is not Stage.ROLLED_BACK

    def _served(self, number: int) -> bool:
        """Whether a version has served."""
        return any(version.number == number for version in self.good)

    def _last_good(self) -> Version:
        """Return the present version if it has served, else the last one that has."""
        present = self.version
        return self.good[-1] if self.good and not self._served(present.number) else present

    def _earlier(self, to: int | None) -> Version:
        """Find a good version.

        Raises:
            BadRequestError: There is none.
        """
        present = self.version.number
        others = {version.number: version for version in self.good if version.number != present}
        if to is not None:
            if to in others:
                return others[to]
            known = ", ".join(map(str, others)) or "none"
            raise BadRequestError(f"there is no version {to} to go back to; these have served: {known}")
        numbers = [version.number for version in self.good]
        before = numbers[: numbers.index(present)] if present in numbers else numbers
        if not before:
            said = "nothing was deployed" if self._deployment is None else f"all is at version {present}"
            raise BadRequestError(f"there is no version to go back to: {said}")
        return others[before[-1]]

    def _return_to(self, version: Version) -> None:
        """Begin to bring all replicas to a version that has served already."""
        last, old = self._deployment, self.version
        batch = last.decider.plan.batch if last else 1
        plan = Plan(old.number, version.number, batch, canary=100, bake=0.0)
        self._recorded = self._next(Decider(plan, reason=ASKED), old, version)

    def _next(self, decider: Decider, old: Version, new: Version, *, prepared: bool = True) -> Deployment:
        """Make the next deployment, which is the present one from now on."""
        id = self._deployment.id + 1 if self._deployment else 1
        self._deployment = Deployment(id, decider, old, new, date_of(self._wall()), prepared=prepared)
        return self._deployment

    def _next_number(self) -> int:
        """The number of the next version, which no version ever had."""
        numbers = [version.number for version in self.versions]
        if self._deployment is not None:
            numbers.append(self._deployment.new.number)
        return 1 + max(numbers)

    async def _begin(self, spec: ServiceSpec, request: DeploymentRequest) -> None:
        """Begin to deploy a service, and return after the preparation, or when it takes too long."""
        before, old, number = self._deployment, self.version, self._next_number()
        new = Version(number=number, spec=spec)
        plan = Plan(old.number, number, request.batch, request.canary, request.bake)
        deployment = self._next(Decider(plan), old, new, prepared=False)
        self._board.note()  # It wakes a service that sleeps.
        if request.before is not None:
            within = request.before_timeout or self._timing.before
            deployment.beforehand = Beforehand(self._backend, request.before, within, self._timing.stop)
        preparing = self._jobs.start(self._prepare(deployment, before), f"prepare deployment {deployment.id}")
        await first_of(preparing, deployment.begun, timeout=ANSWER_WITHIN)
        deployment.answered |= not preparing.done()
        if preparing.done():
            result_of(preparing)

    async def _prepare(self, deployment: Deployment, before: Deployment | None) -> None:
        """Find the image of the new version, run the command before it, and write down what should run."""

        async def resolve() -> None:
            try:
                image_id = await self._backend.resolve(deployment.new.spec)
            except EngineAwayError:
                raise
            except BackendError as error:
                raise BadRequestError(str(error)) from None
            deployment.new = deployment.new.model_copy(update={"image_id": image_id})

        recorded = self._recorded
        try:
            await first_of(deployment.withdrawn, work=resolve())
            if deployment.beforehand is not None and not deployment.withdrawn.done():
                deployment.answered = True  # The caller follows it, and gets its output from the state.
                deployment.begun.set_result(None)
                await deployment.beforehand.run(deployment.new, deployment.withdrawn)
            self._recorded = deployment
            self._note_stage()
            await self._keep()
        except LoadBalancerError as error:
            if not deployment.answered:
                self._deployment, self._recorded = before, recorded
                raise  # The caller gets the error. Nothing has changed.
            deployment.decider.roll_back(str(error))
        except BaseException:
            self._deployment, self._recorded = before, recorded
            raise
        deployment.prepared = True
        self._announce()
        self._news.set()

    async def _drive(self) -> None:
        """Advance deployments without end."""
        while True:
            self._news.clear()
            pause = await self._advance()
            await first_of(work=self._news.wait(), timeout=pause)

    async def _advance(self) -> float | None:
        """Decide, write down what should run, and carry out the decisions.

        Returns:
            Seconds until the next step, unless an event comes first; None: no deployment is running.
        """
        deployment = self._deployment
        if deployment is None or not deployment.prepared:
            return None
        actions = await self._decide(deployment)
        if deployment.decider.stage is Stage.DONE and self._is_up(deployment.new):
            self._note_good(deployment.new)
        self._note_stage()
        try:
            await self._keep()
        except BackendError as error:
            log.warning("deployment waits", reason=str(error))
            return WRITE_AGAIN
        self._announce()
        for replica, version in actions:
            if version is None and replica.serving is not None:
                self._order(replica, replica.serving.version)
            elif version is not None and replica.coming is None and replica.is_wanted:
                self._order(replica, version)
        return TICK if deployment.running else None

    async def _decide(self, deployment: Deployment) -> list[tuple[Replica, Version | None]]:
        """Return the replicas that the decider wants to change, with their versions; None: the present
        one."""
        orders: list[tuple[Replica, Version | None]] = []
        async with self._board.lock.read():
            replicas = {replica.hostname: replica for replica in self._board.in_order() if replica.is_wanted}
            deployment.traffic.look(replicas.values())
            old, new = deployment.traffic.tallies()
            seen = [_see(replica) for replica in replicas.values()]
            for action in deployment.decider.step(seen, old, new, asyncio.get_running_loop().time()):
                if isinstance(action, Replace):
                    forward = action.version == deployment.new.number
                    orders.append((replicas[action.hostname], deployment.new if forward else deployment.old))
                else:
                    orders.append((replicas[action.hostname], None))
        return orders

    def _is_up(self, version: Version) -> bool:
        """Whether a replica serves in a version."""
        serving = [replica.serving for replica in self._board.replicas]
        return any(one is not None and one.version.number == version.number for one in serving)

    def _note_good(self, version: Version) -> None:
        """Note that a version has served."""
        if not self._served(version.number):
            self.good = [*self.good, version][-KEPT:]
            self.since[version.number] = date_of(self._wall())
            self.since = {one.number: self.since[one.number] for one in self.good if one.number in self.since}

    def _note_stage(self) -> None:
        deployment = self._deployment
        if (
            deployment is not None
            and deployment.note_stage(date_of(self._wall()))
            and deployment.ended_as_wanted
        ):
            self._settled()  # Before what should run is written down, and before anybody hears of it.

    def _announce(self) -> None:
        self._note_stage()
        deployment = self._deployment
        if deployment is not None and deployment.stage is not deployment.announced:
            deployment.announced = deployment.stage
            self._observer.deployment_event(self.describe())
            self._board.note()


def _see(replica: Replica) -> Seen:
    return Seen(
        replica.hostname,
        replica.version.number,
        up=replica.state is State.UP,
        downs=replica.downs,
        coming=replica.coming,
        drains=replica.drains,
        settled=replica.counts,
        silent=any(one.signs.of_work for one in replica.alive),
    )
