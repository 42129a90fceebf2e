"""A node: an actor that exchanges messages with other nodes.

A class of nodes declares an endpoint for each type of message, and timers:

    class Register(Node):
        @endpoint(Read)
        def read(self, message: Read, sender: str) -> int:
            return self.storage.get("value", 0)

        @endpoint(Write)
        def write(self, message: Write, sender: str) -> Generator[Any, Any, None]:
            yield self.wait_all([self.ask(other, Copy(message.value)) for other in self.others], timeout=1.0)
            ...

        @timer(0.5)
        async def compare(self) -> None: ...

All code of a node runs on one event loop, so a method without waits is never interrupted. Time, random
numbers, storage and the network come from the node environment (`Surroundings`).
"""

import asyncio
import inspect
import random
import sys
from collections.abc import Awaitable, Callable, Generator, Iterable, MutableMapping, Sequence
from typing import Any, ClassVar, Generic, NoReturn, TypeVar

from server.cluster.endpoints import EndpointSpec, NodeCodeError, TimerSpec, collect_endpoints, collect_timers
from server.cluster.surroundings import CallHandle, Envelope, Kind, Surroundings, TaskHandle

Value = TypeVar("Value")

MAX_PENDING_REQUESTS = 100_000
"""Maximum number of requests per node that are awaiting a response."""


class NoAnswerError(Exception):
    """A request to another node timed out or was rejected."""


class TimedOutError(NoAnswerError):
    """No response arrived before the timeout."""


class RefusedError(NoAnswerError):
    """The peer rejected the request. An endpoint raises this to reject a message with a reason."""


class PendingRequest:
    """An in-flight request. Await it for the response, or pass it to `wait_any` or `wait_all`.

    Args:
        to: Id of the recipient.
        future: Resolves to the response, or fails with `NoAnswerError`.
        location: The file name and the line number of the call to `ask`.
    """

    def __init__(
        self, to: str, future: "asyncio.Future[Any]", location: tuple[str, int] | None = None
    ) -> None:
        self.to = to
        self.future = future
        self.location = location

    def __await__(self) -> Generator[Any, None, Any]:
        return self.future.__await__()

    def __deepcopy__(self, _memo: object) -> NoReturn:
        # The simulator copies each message, so it gets here if a node sends a request in place of its result.
        raise NodeCodeError(
            "ask() returns a request, which cannot be sent. Write `await self.ask(…)` to get its response",
            self.location,
        )


class OverridableProperty(Generic[Value]):
    """A property that an instance can replace by assigning an attribute of the same name."""

    def __init__(self, getter: Callable[[Any], Value]) -> None:
        self.fget = getter
        self.__doc__ = getter.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> Value:
        return self if instance is None else self.fget(instance)  # type: ignore[return-value]


class Node:
    """The base class of actors, which handle messages from other nodes, send requests and run timers.

    Args:
        surroundings: Provides the clock, random numbers, storage and network of this node.
    """

    endpoints: ClassVar[dict[str, EndpointSpec]] = {}
    """The message handlers by message class name, collected from the `@endpoint` decorators."""
    timers: ClassVar[list[TimerSpec]] = []
    """Timers collected from the `@timer` decorators."""
    ask_timeout: float = 1.0
    """Default timeout for `ask`, in seconds."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        cls.endpoints = collect_endpoints(cls)
        cls.timers = collect_timers(cls)

    def __init__(self, surroundings: Surroundings) -> None:
        self.surroundings = surroundings
        self._waiting: dict[int, tuple[PendingRequest, CallHandle]] = {}
        self._number = 0
        self._tasks: set[TaskHandle] = set()

    # Node state

    @property
    def id(self) -> str:
        """Id of this node."""
        return self.surroundings.id

    @property
    def others(self) -> tuple[str, ...]:
        """Ids of the other nodes."""
        return self.surroundings.others

    @OverridableProperty
    def nodes(self) -> tuple[str, ...]:
        """Ids of all nodes, including this one. A node may send requests to itself."""
        return tuple(sorted((self.id, *self.others)))

    @OverridableProperty
    def majority(self) -> int:
        """The smallest number of nodes that is more than half of all nodes. Any two such groups overlap."""
        return len(self.nodes) // 2 + 1

    @property
    def rng(self) -> random.Random:
        """The source of random numbers."""
        return self.surroundings.rng

    @property
    def storage(self) -> MutableMapping[str, Any]:
        """The node's key-value storage. It can survive a crash only in the simulator."""
        return self.surroundings.storage

    def now(self) -> float:
        """The time of the node's clock, in seconds."""
        return self.surroundings.now()

    # Lifecycle

    def start(self) -> None:
        """Start the timers. The environment calls this once, before it delivers any message."""
        for timer in self.timers:
            self.run(self._repeat(timer), timer.method)

    def stop(self) -> None:
        """Cancel all timers, background tasks and pending requests."""
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()
        for request, handle in list(self._waiting.values()):
            handle.cancel()
            request.future.cancel()
        self._waiting.clear()

    def members_changed(self) -> None:
        """Called after the set of other nodes has changed. The default does nothing."""

    def run(self, work: Awaitable[None], name: str) -> None:
        """Run `work` in the background until it finishes or the node stops. `name` appears in error logs."""

        async def guarded() -> None:
            try:
                await work
            except Exception as error:
                self.surroundings.report(error, name)
            finally:
                self._tasks.discard(task)

        task = self.surroundings.run(guarded(), name)
        self._tasks.add(task)

    async def _repeat(self, timer: TimerSpec) -> None:
        while True:
            interval = getattr(self, timer.every) if isinstance(timer.every, str) else timer.every
            await self.sleep(interval)
            try:
                result = getattr(self, timer.method)()
                if (awaitable := _as_awaitable(result)) is not None:
                    await awaitable
            except NoAnswerError:
                continue  # A peer did not respond. The next run retries.
            except Exception as error:
                self.surroundings.report(error, timer.method)

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds` on the node's clock."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        handle = self.surroundings.call_later(seconds, lambda: _resolve(future, None))
        try:
            await future
        finally:
            handle.cancel()

    # Outgoing messages

    def send(self, to: str | Iterable[str], message: Any) -> None:
        """Send a one-way message to one or more nodes. Each needs an `@endpoint` for the message's class."""
        for node_id in (to,) if isinstance(to, str) else to:
            self._post(node_id, Kind.NOTICE, 0, type(message).__name__, message)

    def ask(self, to: str, message: Any, timeout: float | None = None) -> PendingRequest:
        """Send a request. Awaiting the result may raise `TimedOutError` or `RefusedError`.

        Args:
            to: Id of the recipient.
            message: A message for which the recipient has an endpoint.
            timeout: Seconds to wait for the response. Defaults to `ask_timeout`.
        """
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        caller = sys._getframe(1)
        request = PendingRequest(to, future, (caller.f_code.co_filename, caller.f_lineno))
        name = type(message).__name__
        if len(self._waiting) >= MAX_PENDING_REQUESTS:
            _fail(future, TimedOutError(f"{MAX_PENDING_REQUESTS:,} requests are already pending"))
            return request
        self._number += 1
        number = self._number

        def on_timeout() -> None:
            self._waiting.pop(number, None)
            _fail(future, TimedOutError(f"{to} did not respond to {name} in time"))

        handle = self.surroundings.call_later(self.ask_timeout if timeout is None else timeout, on_timeout)
        self._waiting[number] = (request, handle)
        future.add_done_callback(lambda _: self._done(number))
        self._post(to, Kind.REQUEST, number, name, message)
        return request

    def _done(self, number: int) -> None:
        """Forget a request that has completed, timed out or been cancelled, and cancel its timeout."""
        if number in self._waiting:
            self._waiting.pop(number)[1].cancel()

    def _post(self, to: str, kind: Kind, number: int, name: str, message: Any) -> None:
        self.surroundings.send(Envelope(self.id, to, kind, number, name, message))

    async def wait_any(
        self,
        requests: Sequence[PendingRequest],
        min_count: int = 1,
        timeout: float | None = None,
        condition: Callable[[Any], bool] | None = None,
    ) -> list[Any]:
        """Wait until `min_count` requests have an accepted response, or until all requests have finished.

        Use `quorum` to get an error when too few responses arrive.

        Args:
            timeout: Maximum seconds to wait. By default, only the requests' own timeouts apply.
            condition: Predicate that accepts a response. By default, all responses are accepted.

        Returns:
            The accepted responses in arrival order. There may be fewer than `min_count`, or none.
        """
        responses: list[Any] = []
        changed = asyncio.Event()
        open_requests = len(requests)

        def on_done(future: "asyncio.Future[Any]") -> None:
            nonlocal open_requests
            open_requests -= 1
            if not future.cancelled() and future.exception() is None:
                response = future.result()
                if condition is None or condition(response):
                    responses.append(response)
            changed.set()

        for request in requests:
            request.future.add_done_callback(on_done)
        is_timed_out = False

        def on_timeout() -> None:
            nonlocal is_timed_out
            is_timed_out = True
            changed.set()

        handle = None if timeout is None else self.surroundings.call_later(timeout, on_timeout)
        try:
            while len(responses) < min_count and open_requests and not is_timed_out:
                changed.clear()
                await changed.wait()
        finally:
            if handle is not None:
                handle.cancel()
            for request in requests:
                request.future.remove_done_callback(on_done)
                request.future.add_done_callback(_ignore_exception)
        return list(responses)

    async def quorum(self, requests: Sequence[PendingRequest], count: int) -> list[Any]:
        """Wait for `count` responses and return them in arrival order.

        Raises:
            RefusedError: Too few responses arrived. Inside an endpoint, this rejects the incoming message.
        """
        responses = await self.wait_any(requests, count)
        if len(responses) < count:
            raise RefusedError(f"received only {len(responses)} of the {count} required responses")
        return responses[:count]

    async def wait_all(self, requests: Sequence[PendingRequest], timeout: float | None = None) -> list[Any]:
        """Wait until all requests have finished, or until the optional `timeout` in seconds expires.

        Returns:
            The responses in request order, with None for each request that got no response.
        """
        await self.wait_any(requests, len(requests), timeout)
        return [
            request.future.result()
            if request.future.done() and not request.future.cancelled() and request.future.exception() is None
            else None
            for request in requests
        ]

    # Incoming messages

    def receive(self, envelope: Envelope) -> None:
        """Pass an incoming message to its handler, or an incoming response to the request that awaits it.

        The envelope may be late or a duplicate. An envelope that is addressed to another node is dropped.
        """
        if envelope.to != self.id:
            return
        if envelope.kind in (Kind.ANSWER, Kind.REFUSAL):
            self._take_answer(envelope)
            return
        endpoint = self.endpoints.get(envelope.type)
        if endpoint is None:
            self._refuse(envelope, f"there is no endpoint for messages of type {envelope.type}")
            return
        try:
            result = getattr(self, endpoint.method)(envelope.message, envelope.sender)
        except RefusedError as rejection:
            self._refuse(envelope, str(rejection))
        except Exception as error:
            self._fault(envelope, error)
        else:
            if (awaitable := _as_awaitable(result)) is None:
                self._answer(envelope, result)
            else:
                self.run(self._finish(envelope, awaitable), endpoint.method)

    async def _finish(self, envelope: Envelope, awaitable: Awaitable[Any]) -> None:
        try:
            result = await awaitable
        except NoAnswerError as rejection:
            self._refuse(envelope, str(rejection))
        except Exception as error:
            self._fault(envelope, error)
        else:
            self._answer(envelope, result)

    def _take_answer(self, envelope: Envelope) -> None:
        pending = self._waiting.get(envelope.number)
        if pending is None or pending[0].to != envelope.sender:
            return  # The response is late, a duplicate, or for an unknown request.
        future = pending[0].future
        if envelope.kind is Kind.ANSWER:
            _resolve(future, envelope.message)
        else:
            _fail(future, RefusedError(str(envelope.message)))

    def _answer(self, envelope: Envelope, result: Any) -> None:
        if envelope.kind is Kind.REQUEST:
            self._post(envelope.sender, Kind.ANSWER, envelope.number, envelope.type, result)

    def _refuse(self, envelope: Envelope, reason: str) -> None:
        if envelope.kind is Kind.REQUEST:
            self._post(envelope.sender, Kind.REFUSAL, envelope.number, envelope.type, reason)

    def _fault(self, envelope: Envelope, error: Exception) -> None:
        self.surroundings.report(error, self.endpoints[envelope.type].method)
        self._refuse(envelope, f"{self.id} has failed to answer {envelope.type}")


def _as_awaitable(result: Any) -> Awaitable[Any] | None:
    """Convert a handler's result to an awaitable, or return None if it is a plain value."""
    if result is None:
        return None
    if inspect.isgenerator(result):
        return _drive_generator(result)
    return (
        result if inspect.iscoroutine(result) or isinstance(result, asyncio.Future | PendingRequest) else None
    )


async def _drive_generator(generator: Generator[Any, Any, Any]) -> Any:
    """Run a generator like a coroutine: await each value that it yields, and send the result back into it.

    Return the generator's return value.
    """
    try:
        awaitable = next(generator)
        while True:
            try:
                value = await awaitable
            except Exception as error:
                awaitable = generator.throw(error)
            else:
                awaitable = generator.send(value)
    except StopIteration as stop:
        return stop.value
    finally:
        generator.close()


def _resolve(future: "asyncio.Future[Any]", value: Any) -> None:
    if not future.done():
        future.set_result(value)


def _fail(future: "asyncio.Future[Any]", error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
        future.add_done_callback(_ignore_exception)


def _ignore_exception(future: "asyncio.Future[Any]") -> None:
    """Retrieve the exception of a request that nobody awaits, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()
