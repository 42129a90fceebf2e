"""The leader lock of a fleet. Only the load balancer that holds the lock may change the replicas.

The lock is stored in the Docker Engine, which all load balancers of a fleet can reach. It is updated by
compare-and-swap and never expires. The `standby` package decides, in the same way for every backend, when the
load balancer that holds the lock may act as leader and when another may take the lock over.
"""

import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Self

from aiodocker import Docker

from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import ignore_not_found
from loadbalancer.backends.docker.engine_types import ContainerDetails
from loadbalancer.backends.procfs import EXITED_STATES, read_stat_fields
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import Instance

HOLDER_CONTAINER, HOLDER_PROCESS = "container", "process"
"""Values of `LockHolder.kind`."""

_LABEL_PREFIX = "loadbalancer.owner."


@dataclass(frozen=True, slots=True)
class LockHolder:
    """Identifies the load balancer that holds a leader lock.

    Args:
        kind: `container` or `process`.
        where: The hostname of its machine or container.
        who: Its container ID or PID.
        since: Its start time, as Docker reports it for a container or the kernel for a process.
        address: The `host:port` at which other load balancers reach it, or an empty string if they cannot.
        key: The key with which other load balancers authenticate to it. Anyone with access to the engine can
            read the key.
        encryption_key: The key that encrypts the certificates that it shares, or an empty string if it shares
            none. Unlike `key`, it is never sent to another load balancer.
        signing_key: The key that signs its requests for a standby's Docker Engine, or an empty string if it
            makes none. This key is never sent either.
        admin_token: The generated admin token, which the standbys adopt, or an empty string if the user has
            given one. It is no part of the identity, because a standby adopts it after its start.
    """

    kind: str
    where: str
    who: str
    since: str
    address: str = ""
    key: str = ""
    encryption_key: str = field(default="", repr=False)
    signing_key: str = field(default="", repr=False)
    admin_token: str = field(default="", repr=False, compare=False)

    def to_labels(self) -> dict[str, str]:
        return {f"{_LABEL_PREFIX}{name}": value for name, value in asdict(self).items()}

    @classmethod
    def from_labels(cls, labels: Mapping[str, str] | None) -> Self:
        """Parse the lock holder's identity from Docker labels. A missing label yields an empty field, which
        matches no running load balancer.
        """
        known = labels or {}
        return cls(**{name: known.get(f"{_LABEL_PREFIX}{name}", "") for name in cls.__slots__})

    def __str__(self) -> str:
        return f"{self.kind} {self.who[:12]} on {self.where}"


@dataclass(frozen=True, slots=True)
class LeaderProbe:
    """What a standby has found out about the network between itself and a silent leader.

    Args:
        problem: Why the leader's address cannot be reached, or an empty string if it responds.
        is_cut_off: Whether a third node responds, while the leader's node does not.
    """

    problem: str = ""
    is_cut_off: bool = False


class LeaderLock(ABC):
    """The leader lock of one fleet. All methods raise `BackendError` if an engine call fails.

    Args:
        docker: The engine client, which the lock owns and closes.
        own_holder: The identity of this load balancer.
    """

    spans_nodes = False
    """Whether the load balancers may run on several machines, so that the network between them can fail."""

    def __init__(self, docker: Docker, fleet: str, own_holder: LockHolder) -> None:
        self._docker = docker
        self._fleet = fleet
        self._own_holder = own_holder

    def set_admin_token(self, token: str) -> None:
        """Set the `LockHolder.admin_token` that the lock gets when this load balancer next acquires it."""
        self._own_holder = replace(self._own_holder, admin_token=token)

    @property
    @abstractmethod
    def reset_command(self) -> str:
        """The shell command that removes the lock of a load balancer that is permanently gone."""

    @abstractmethod
    async def get_holder(self) -> LockHolder | None:
        """Return the load balancer that holds the leader lock, or None if the lock is free."""

    @abstractmethod
    async def try_acquire(self, expected: LockHolder | None) -> bool:
        """Acquire the lock if `expected` still holds it, and return whether that succeeded.

        After an error the outcome is unknown; call `get_holder` to find out.

        Args:
            expected: The holder that the caller last saw, or None if the lock was free.
        """

    @abstractmethod
    async def release(self) -> None:
        """If this load balancer still holds the leader lock, release it and remove the Docker objects that
        store it.
        """

    @abstractmethod
    async def is_alive(self, holder: LockHolder) -> bool:
        """Whether the load balancer that holds the lock may still be running. False only if the Docker Engine
        or the kernel confirms that it has exited.
        """

    @abstractmethod
    async def list_instances(self, fleet: str) -> list[Instance]:
        """Return the replica instances that the current leader runs, oldest first, without watching or
        changing them.

        Args:
            fleet: The fleet name of one of the leader's services.
        """

    async def probe_leader(self, holder: LockHolder) -> LeaderProbe:
        """Find out whether the network reaches the holder. On one machine, it does. This never raises."""
        return LeaderProbe()

    async def explain_error(self, error: BackendError) -> BackendError:
        """Return the error of a call to this lock, or one that names its cause more precisely."""
        return error

    async def close(self) -> None:
        """Disconnect from the engine without releasing the lock."""
        await self._docker.close()


def make_container_holder(details: ContainerDetails, address: str = "", key: str = "") -> LockHolder:
    """Return the identity to record in the leader lock for a load balancer in a container, given the
    container's inspect data.
    """
    state = details["State"]
    return LockHolder(
        HOLDER_CONTAINER, details["Config"]["Hostname"], details["Id"], state["StartedAt"], address, key
    )


def make_process_holder(pid: int, address: str = "", key: str = "") -> LockHolder:
    """Return the identity to record in the leader lock for a load balancer that runs as a local process."""
    return LockHolder(
        HOLDER_PROCESS, socket.gethostname(), str(pid), _read_start_time(str(pid)), address, key
    )


async def may_be_alive(docker: Docker, holder: LockHolder) -> bool:
    """Whether the load balancer named in a leader lock may still be running, as far as the local Docker
    Engine and this machine can determine.
    """
    if holder.kind == HOLDER_CONTAINER:
        with ignore_not_found():
            state = (await engine_api.inspect_container(docker, holder.who))["State"]
            return bool(state["Running"] and state["StartedAt"] == holder.since)
        return False
    if holder.kind == HOLDER_PROCESS:
        return holder.where != socket.gethostname() or _read_start_time(holder.who) == holder.since
    return False


def _read_start_time(pid: str) -> str:
    """Return the start time of a process in clock ticks, or an empty string if the process has exited.

    On a system without /proc, the result for a running process is `unknown`, so a reused PID cannot be
    detected.
    """
    if fields := read_stat_fields(pid):
        return (
            "" if fields[0] in EXITED_STATES else fields[19]
        )  # `starttime` is field 22, the 20th after the name.
    if Path("/proc/self").exists():
        return ""
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return ""
    except PermissionError:
        pass
    return "unknown"
