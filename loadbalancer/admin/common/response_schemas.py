"""Response schemas for the OpenAPI document. Request models are defined next to their parsers."""

from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel, Field

from loadbalancer.api.plan import ApplyResult
from loadbalancer.fleet.api_views import (
    FleetState,
    KnownVersion,
    PreDeployState,
    ScalingState,
    VersionState,
)


@dataclass
class MemberList:
    """The number of replicas, and their hostnames in the order in which they joined."""

    N: int
    replicas: list[str]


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


class DeploymentSchema(BaseModel):
    """The progress of a deployment. Mirrors `DeploymentState`."""

    id: int
    state: Literal["idle", "replacing", "baking", "rolling-back", "done", "rolled-back", "failed"]
    former: VersionState | None = Field(alias="from")
    to: VersionState
    replaced: int
    total: int
    reason: str | None
    since: str | None
    before: PreDeployState = Field(
        PreDeployState("done", []), description="state of the pre-deploy commands; omitted if there are none"
    )
    cause: str = Field("", description="stable code for the cause of a rollback; omitted if there was none")
    waiting: str = Field("", description="why the rollout waits for the disk; omitted if it does not")
    baked: bool = Field(False, description="true while the rollout continues after its canaries have passed")
    jobs: list[str] = Field([], description="ids of its commands in `/lb/jobs`; omitted if there are none")
    note: str = Field("", description="what the user should know about it; omitted if there is nothing")
    outcome: Literal["pending", "succeeded", "failed"] = Field(
        "pending", description="whether the command's change serves; only with `id` or `key` in the query"
    )


class DeploymentResponse(BaseModel):
    """The progress of a deployment."""

    message: DeploymentSchema
    status: Literal["successful"]


@dataclass
class ServiceState:
    """A service and the state of its replicas."""

    service: str
    host: list[str]
    path: list[str]
    N: int
    up: int
    version: int
    image: str | None
    trouble: str | None
    project: str | None
    waiting: bool


@dataclass
class ServiceList:
    """All services, the errors that block configuration changes, and the names of removed services."""

    services: list[ServiceState]
    mistakes: list[str]
    retired: list[str]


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
class VersionList:
    """The versions, newest first, and the fields in which the current one differs from the configuration."""

    versions: list[KnownVersion]
    current: int | None
    rollback_target: int | None
    drift: list[str]
    project: str | None
    held_controls: list[str]
    unversioned_keys: list[str]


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
    or null if the request would be queued.
    """

    key: str
    slot: int
    order: list[str]
    goes_to: str | None


@dataclass
class RingState:
    """The hash ring and each replica's share. If the policy uses no ring, all ring-related fields are null.

    `cells` lists the replica numbers that own an evenly spaced sample of the slots.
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
