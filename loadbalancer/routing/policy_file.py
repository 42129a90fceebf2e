"""Routes with a policy file, which is a user's Python file that defines `pick(key, replicas)`."""

import functools
import inspect
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import NoReturn

from loadbalancer.routing.keys import RandomKey
from loadbalancer.routing.routing_file import RoutingFile, RoutingFileError, format_safely
from loadbalancer.routing.steering import Steering
from loadbalancer.routing.upstream import Upstream

MAX_REMEMBERED_KEYS = 4096
"""How many keys' owners a policy remembers. An owner is only needed until its request has ended."""


class ReplicaView:
    """A replica as a policy file sees it. Two views of one replica are equal, so a policy may keep one."""

    __slots__ = ("_get_load", "_upstream")

    def __init__(self, upstream: Upstream, get_load: Callable[[Upstream], float]) -> None:
        self._upstream = upstream
        self._get_load = get_load

    @property
    def hostname(self) -> str:
        return self._upstream.hostname

    @property
    def number(self) -> int:
        return self._upstream.number

    @property
    def weight(self) -> int:
        """The weight, which is at least 1. Replicas of weight 0 are only offered if all have weight 0."""
        return self._upstream.weight or 1

    @property
    def load(self) -> float:
        """The load that the built-in policies compare."""
        return self._get_load(self._upstream)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"a replica has no attribute {name!r}; use hostname, number, weight or load")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ReplicaView) and other.hostname == self.hostname

    def __hash__(self) -> int:
        return hash(self.hostname)

    def __repr__(self) -> str:
        return f"<replica {self.hostname}: number={self.number}, weight={self.weight}>"


PickFunction = Callable[[str, list[ReplicaView]], object]


@dataclass(frozen=True)
class PolicyFile(RoutingFile):
    """The path and source code of a Python file that defines a custom policy for `--policy`."""

    def check_source(self) -> None:
        if "pick" not in self.compile().co_names:
            raise self._make_missing_error()

    def load(self) -> PickFunction:
        """Run the file, and return its function.

        Raises:
            ValueError: The file fails, or has no function that the proxy can call.
        """
        function: PickFunction | None = self.run().get("pick")
        if not callable(function):
            raise self._make_missing_error()

        if inspect.iscoroutinefunction(function):
            raise self.explain_function(function, "pick must not be async; define it with a plain def")

        try:
            inspect.signature(function).bind("", [])
        except (TypeError, ValueError):
            raise self.explain_function(function, "pick must take two arguments, key and replicas") from None
        return function

    def _make_missing_error(self) -> ValueError:
        return ValueError(f"{self.path} must define the function pick(key, replicas)")


@functools.lru_cache(maxsize=64)
def get_pick_function(file: PolicyFile) -> PickFunction:
    """Like `PolicyFile.load`, but the file runs once, so its variables outlive a change of the settings."""
    return file.load()


class FilePolicy:
    """Lets the function of a policy file choose among the upstreams that can take a request.

    Args:
        limit: The maximum number of requests in flight on an upstream.
    """

    def __init__(
        self, upstreams: Sequence[Upstream], file: PolicyFile, function: PickFunction, limit: float = math.inf
    ) -> None:
        self._file = file
        self._function = function
        self._limit = limit
        self.steering = Steering(upstreams, {upstream.number: upstream.weight or 1 for upstream in upstreams})

        self._has_read_load = False
        self._compared: set[Upstream] = set()
        """The upstreams whose loads the latest call of the function has read."""
        self._owners: dict[int, Upstream | None] = {}
        """The owner of each recent key, by the key's hash. It is None for a key that has no fixed replica."""

        ordered = sorted(upstreams, key=lambda upstream: upstream.number)
        self._views = {upstream: ReplicaView(upstream, self._read_load) for upstream in ordered}
        self._by_hostname = {upstream.hostname: upstream for upstream in upstreams}

    def pick(self, key: str, tried: Collection[Upstream] = ()) -> Upstream | None:
        """Return the function's choice, or None if there is nothing to choose from.

        Raises:
            RoutingFileError: The function has raised an exception, or returned none of its replicas.
        """
        return self.steering.pick(self._choose, key, tried)

    def get_owner(self, key: str) -> Upstream | None:
        """Return the upstream that the function has always chosen for a key without comparing loads.

        Only that upstream sees the failures which the key itself causes, so they must not drive others away.
        """
        return self._owners.get(hash(key))

    def ignores_penalty(self, upstream: Upstream) -> bool:
        """Return whether the function reads no loads, and the upstream is not yet passed over as failing."""
        return not self._has_read_load and not self.steering.is_failing(upstream)

    def _read_load(self, upstream: Upstream) -> float:
        self._has_read_load = True
        self._compared.add(upstream)
        return self.steering.get_relative_load(upstream)

    def _record_choice(self, key: str, chosen: Upstream | None) -> None:
        previous = self._owners.pop(hash(key), chosen)
        self._owners[hash(key)] = chosen if previous is chosen and len(self._compared) < 2 else None
        if len(self._owners) > MAX_REMEMBERED_KEYS:
            del self._owners[next(iter(self._owners))]

    def _choose(self, key: str, tried: Collection[Upstream]) -> Upstream | None:
        available = [
            upstream
            for upstream in self._views
            if upstream.in_flight < self._limit and upstream.share > 0 and upstream not in tried
        ]
        if not available:
            return None

        self._compared.clear()
        try:
            result = self._function(str(key), [self._views[upstream] for upstream in available])
        except BaseException as error:
            raise self._file.explain_exception(error, has_key=True) from None

        chosen = self._by_hostname.get(result.hostname) if isinstance(result, ReplicaView) else None
        if chosen not in available:
            raise self._explain_result(result)

        # A choice among fewer replicas says nothing about where the key belongs.
        if len(available) == len(self._views) and not isinstance(key, RandomKey):
            self._record_choice(key, chosen)
        return chosen

    def _explain_result(self, result: object) -> RoutingFileError:
        if isinstance(result, ReplicaView):
            problem = "pick returned a replica that was not in that call's list"
            detail = f"{problem} ({result.hostname}); check that a stored replica is still `in replicas`"
            return self._file.explain_function(self._function, problem, detail)

        rule = "pick must return one of the replicas that it was given"
        problem = f"{rule}, but returned a value of type {type(result).__name__}"
        detail = f"{rule}, but returned {format_safely(repr, result)}"
        return self._file.explain_function(self._function, problem, detail, has_key=True)
