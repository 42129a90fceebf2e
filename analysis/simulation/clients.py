"""Simulated clients, which call operations sequentially with a think time and a request timeout.

`Client` reads and writes one register. For a different workload, subclass it, override `operate`, set the
`model` to check the history against, and set `client = MyClient` on the node class.
"""

import asyncio
import random
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from enum import Enum
from typing import Any, ClassVar, NamedTuple, Protocol

from analysis.simulation.checkers import causal, linearizability, sequential
from analysis.simulation.checkers.history import HOLDS, UNKNOWN, Operation, Specification, Verdict, freeze
from analysis.simulation.checkers.models import Register
from analysis.simulation.gateway import SimulatedGateway
from analysis.simulation.loop import VirtualTimeLoop
from analysis.simulation.messages import Read, Write
from analysis.simulation.network import InFlightMessage, SimulatedNetwork
from analysis.simulation.settings import Role, Settings
from analysis.simulation.trace import to_json_value
from server.cluster.node import NoAnswerError, Node, RefusedError, TimedOutError
from server.cluster.surroundings import Envelope, Kind

CHECKS = ("linearizable", "sequential", "causal", "converges", "none")


class OperationOutcome(Enum):
    """The outcome of an operation as seen by its client."""

    OK = "ok"
    FAILED = "failed"
    """The operation had no effect, or was a read that got no result."""
    UNKNOWN = "unknown"
    """The operation may take effect at any time, or never."""


class RequestOutcome(Enum):
    """How a client's request to one node ended."""

    SUCCEEDED = "succeeded"
    REFUSED = "refused"
    TIMED_OUT = "timed out"


class RequestRecord(NamedTuple):
    """One attempt of an operation at one node, with its start and end in steps."""

    kind: str
    node: str
    sent: float
    ended: float
    outcome: RequestOutcome


class ClientHost(Protocol):
    """The part of `World` that a client depends on."""

    settings: Settings
    loop: VirtualTimeLoop
    network: SimulatedNetwork
    gateway: SimulatedGateway
    clients_go_on: bool
    last_value: int
    requests: list[RequestRecord]

    @property
    def nodes(self) -> tuple[str, ...]: ...

    @property
    def now(self) -> float: ...

    def next_value(self) -> int: ...

    def stamp(self) -> float: ...

    def invoke(self, client: str, operation: Operation) -> int: ...

    def returned(self, number: int, outcome: str, operation: Operation | None = None) -> None: ...

    def check_method_exists(self, client: str, message_type: str, /) -> None: ...


class Client:
    """A register client. Its `role` determines whether it reads, writes or does both."""

    model: ClassVar[Specification] = Register()
    """The sequential specification of the operations."""
    check: ClassVar[str] = "linearizable"
    """Name of the consistency check to run by default, which should be the one that the algorithm guarantees.
    """
    wording: ClassVar[Mapping[str, tuple[str, str]]] = {
        "linearizable": ("linearizable", "not linearizable"),
        "sequential": ("sequentially consistent", "not sequentially consistent"),
        "causal": ("causally consistent", "not causally consistent"),
        "converges": ("the nodes converge", "the nodes do not converge"),
    }
    """For each check, how a verdict starts if the check passes, and if it fails."""
    reads: ClassVar[frozenset[str]] = frozenset({"read", "left"})
    """Names of the read-only operations."""
    marks: ClassVar[Mapping[str, str]] = {OperationOutcome.OK.value: "+", "failed": "-", "unknown": "?"}

    def __init__(self, world: ClientHost, id: str, role: Role) -> None:
        self.world = world
        self.id = id
        self.role = role
        self.rng = random.Random(f"client {world.settings.seed} {id}")
        self.label = ""
        """Short label of the latest operation.

        For example, `R` is a pending read, `R5` a read that returned 5, `W+` a successful write, and `W?` a
        write with an unknown outcome.
        """
        self._pause = world.settings.pause.sampler(self.rng)
        self._waiting: dict[int, tuple[str, asyncio.Future[Any]]] = {}
        self._requests = 0
        self._operation_kind = ""

    # Hooks for subclasses

    async def operate(self) -> None:
        """Choose and perform one operation of the workload. Raises `NoAnswerError` if the operation fails."""
        if self.reads_next():
            await self.call("read", Read())
        else:
            value = self.world.next_value()
            await self.call("write", Write(value), argument=value)

    def reads_next(self) -> bool:
        """Decide, by role or at random, whether the next operation is a read."""
        return self.role is Role.READER or (self.role is Role.BOTH and self.rng.random() < 0.5)

    def harmless(self, refusal: str) -> bool:
        """Whether an error response proves that the operation had no effect, as "no such endpoint" does."""
        return refusal.startswith("there is no endpoint")

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Run the consistency check named `check` on the operations of all clients.

        `history` must not include failed operations.
        """
        if check == "linearizable":
            return linearizability.check(history, cls.model)
        if check == "sequential":
            return sequential.check(history, cls.model)
        return causal.check(history, cls.model.initial) if check == "causal" else HOLDS

    @classmethod
    def state_of(cls, node: Node) -> Any:
        """Return what the convergence check compares: the node's `state()` if defined, or its storage."""
        state = getattr(node, "state", None)
        return state() if callable(state) else to_json_value(node.storage)

    @classmethod
    def judge_end(cls, history: Sequence[Operation], states: Mapping[str, Any]) -> Verdict:
        """Check the nodes' final states after they have converged. `history` excludes failed operations."""
        return HOLDS

    # Calling an operation

    async def call(
        self,
        name: str,
        message: Any,
        *,
        argument: Any = None,
        key: Hashable = None,
        tries: int = 1,
        result: Callable[[Any], Any] = lambda response: response,
    ) -> Any:
        """Call an operation, record it in the history and return the response.

        Args:
            name: Operation name in the model.
            message: The request. Retries send the same message.
            argument: Operation argument in the model. Lists become tuples.
            key: The target object.
            tries: Maximum number of attempts.
            result: Converts the response to the operation's result in the model. Lists become tuples.

        Raises:
            NoAnswerError: Every attempt timed out or was rejected.
        """
        operation = Operation(self.id, name, freeze(argument), None, self.world.stamp(), UNKNOWN, key)
        number = self.world.invoke(self.id, operation)
        self.label, self._operation_kind = name[:1].upper(), name
        try:
            response = await self._ask(message, tries)
        except NoAnswerError as error:
            is_harmless = isinstance(error, RefusedError) and tries == 1 and self.harmless(str(error))
            outcome = (
                OperationOutcome.FAILED if is_harmless or name in self.reads else OperationOutcome.UNKNOWN
            )
            self.label += self.marks[outcome.value]
            self.world.returned(number, outcome.value)
            raise
        value = freeze(result(response))
        self.label += (
            str(to_json_value(value)) if name in self.reads else self.marks[OperationOutcome.OK.value]
        )
        completed = replace(operation, result=value, returned=self.world.stamp())
        self.world.returned(number, OperationOutcome.OK.value, completed)
        return response

    async def _ask(self, message: Any, tries: int) -> Any:
        """Send a request to the node that the gateway chooses, making up to `tries` attempts."""
        gateway = self.world.gateway
        for remaining in reversed(range(tries)):
            node = gateway.choose()
            try:
                return await self._send(node, message)
            except NoAnswerError:
                gateway.failed(node)
                if not remaining:
                    raise
        raise TimedOutError("the message was never sent")

    async def _send(self, node: str, message: Any) -> Any:
        """Send a request to a node and wait for the response."""
        self.world.check_method_exists(self.id, type(message).__name__)
        loop = self.world.loop
        self._requests += 1
        number = self._requests
        future: asyncio.Future[Any] = loop.create_future()
        self._waiting[number] = node, future
        timeout = self.world.settings.patience / loop.steps_per_second
        timer = loop.call_later(timeout, _fail, future, TimedOutError(f"{node} did not respond in time"))
        self.world.network.send(
            Envelope(self.id, node, Kind.REQUEST, number, type(message).__name__, message)
        )
        sent = loop.now
        try:
            response = await future
        except NoAnswerError as error:
            is_refused = isinstance(error, RefusedError)
            self._record_request(
                node, sent, RequestOutcome.REFUSED if is_refused else RequestOutcome.TIMED_OUT
            )
            raise
        finally:
            timer.cancel()
            del self._waiting[number]
        self._record_request(node, sent, RequestOutcome.SUCCEEDED)
        return response

    def _record_request(self, node: str, sent: float, outcome: RequestOutcome) -> None:
        if self.world.settings.answered:
            self.world.requests.append(
                RequestRecord(self._operation_kind, node, sent, self.world.now, outcome)
            )

    def deliver(self, message: InFlightMessage) -> None:
        """Receive a response. Late and duplicate responses are dropped."""
        self.world.network.record_receipt(message)
        envelope = message.envelope
        node, future = self._waiting.get(envelope.number, ("", None))
        if future is None or node != envelope.sender or future.done():
            return
        if envelope.kind is Kind.ANSWER:
            future.set_result(envelope.message)
        elif envelope.kind is Kind.REFUSAL:
            future.set_exception(RefusedError(str(envelope.message)))

    # Main loop

    async def pause(self) -> None:
        """Sleep for the client's think time, which is drawn from the `pause` setting."""
        await asyncio.sleep(self._pause() / self.world.loop.steps_per_second)

    async def run(self) -> None:
        """Perform operations one after another until the operation limit is reached or `clients_go_on` is
        cleared.
        """
        count = 0
        limit = self.world.settings.operations
        while limit is None or count < limit:
            await self.pause()
            if not self.world.clients_go_on:
                return
            count += 1
            try:
                await self.operate()
            except NoAnswerError:
                continue  # The failure is already recorded.


def _fail(future: "asyncio.Future[Any]", error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
