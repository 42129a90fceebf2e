"""Response schemas for the OpenAPI document. Request models are defined next to their parsers."""

from dataclasses import dataclass, field
from typing import Literal

from loadbalancer.api.deployments import DeploymentSchema, VersionList
from loadbalancer.api.plan import ApplyResult
from loadbalancer.api.replicas import FleetState, MemberList, ScalingState
from loadbalancer.api.status import ServiceList
from loadbalancer.routing.arcs import Arc


@dataclass
class MembersResponse:
    """The members of the fleet."""

    message: MemberList
    status: Literal["successful"]


@dataclass
class FleetStateResponse:
    """The state of every replica."""

    message: FleetState
    status: Literal["successful"]


@dataclass
class DeploymentResponse:
    """The progress of a deployment."""

    message: DeploymentSchema
    status: Literal["successful"]


@dataclass
class ServicesResponse:
    """All services and their routes. An empty host or path list matches every host or path."""

    message: ServiceList
    status: Literal["successful"]


@dataclass
class ApplyResponse:
    """The result of applying a configuration file."""

    message: ApplyResult
    status: Literal["successful"]


@dataclass
class VersionsResponse:
    """The versions that are running or available for a rollback."""

    message: VersionList
    status: Literal["successful"]


@dataclass
class ScalingResponse:
    """The current load and the replica count that it requires."""

    message: ScalingState
    status: Literal["successful"]


@dataclass
class RingShare:
    """The fraction of the ring's slots, from 0 to 1, that a replica in rotation owns."""

    hostname: str
    number: int
    share: float | None


@dataclass
class RingPosition:
    """The position of a key on the ring.

    `order` lists the replicas clockwise from the key's slot: first the owner, then the replica that takes
    over while the owner is at capacity, and so on. `goes_to` is the replica that would receive a request now,
    or null if the request would be queued. `hash` is a decimal string, because it can exceed the precision of
    a JSON number. With `details`, `arcs` has the arcs around the slot, clockwise.
    """

    key: str
    slot: int
    order: list[str]
    goes_to: str | None
    hash: str = ""
    arcs: list[Arc] = field(default_factory=list)


@dataclass
class RingTransfer:
    """The fraction of all keys that moved from the replica with the number `source` to `target`."""

    source: int
    target: int
    share: float


@dataclass
class RingChange:
    """A change in the replicas on the ring, at the Unix time `at`.

    `share` is the fraction of all keys that moved, and `modulo_share` the fraction that hashing modulo the
    number of replicas would have moved. `transfers` has the largest of the `transfer_count` parts of `share`.
    `joined` and `left` map the numbers of replicas to their hostnames.
    """

    at: float
    joined: dict[int, str]
    left: dict[int, str]
    share: float
    modulo_share: float
    transfers: list[RingTransfer]
    transfer_count: int


@dataclass
class RingState:
    """The hash ring and each replica's share. If the policy uses no ring, all ring-related fields are null.

    `cells` lists the replica numbers that own an evenly spaced sample of the slots. With `details`, `arcs`
    has every arc of a small ring, and `changes` has the latest changes, oldest first.
    """

    policy: str
    hash_on: str
    load_factor: float
    ring: str | None
    slots: int | None
    virtual_servers: int | None
    replicas: list[RingShare]
    peak_to_mean: float | None
    cells: list[int]
    key: RingPosition | None
    arcs: list[Arc] = field(default_factory=list)
    changes: list[RingChange] = field(default_factory=list)


@dataclass
class RingResponse:
    """The hash ring, each replica's share, and the position of the requested key."""

    message: RingState
    status: Literal["successful"]


@dataclass
class SessionState:
    """Whether an admin token is required, and whether this request is authenticated."""

    required: bool
    valid: bool


@dataclass
class SessionResponse:
    """The authentication state of this request."""

    message: SessionState
    status: Literal["successful"]


@dataclass
class MessageResponse:
    """A human-readable message."""

    message: str
    status: Literal["successful"]


@dataclass
class FailureResponse:
    """An error message, prefixed with `<Error>`. The request changed nothing."""

    message: str
    status: Literal["failure"]
