"""The messages between the leader and a standby: JSON over a WebSocket.

A standby receives and reports the same information as a proxy process (`workers.messages`). It therefore
routes requests to the same replicas as the leader and pauses when the leader does. Its reports tell the
leader when a draining replica has no requests left.
"""

from typing import Annotated, Literal, Protocol

from pydantic import ConfigDict, Field, TypeAdapter

from loadbalancer.workers.messages import (
    ControlMessage,
    LeaseEnded,
    ProxyProcessReport,
    RotationUpdate,
    ServiceMessage,
)

FOLLOW_PATH = "/follow"
"""The path of the leader's WebSocket endpoint, from which standbys receive updates."""

ENGINE_PATH = "/engine"
"""The path of the WebSocket endpoint at which a standby offers its Docker Engine (see `engine_tunnel`)."""

KEY_HEADER = "x-loadbalancer-key"
"""The header that carries the key from the leader lock."""

FORMAT_HEADER = "x-loadbalancer-format"
"""The header with the format in which a standby saves the state. See `earlier_standbys`."""

NOT_ACTIVE_STATUS = 421
"""The response status (RFC 9110, section 15.5.20) if the key is wrong or the recipient is not the leader."""

KEEP_ALIVE_SECONDS = 0.25
"""Maximum interval between messages in either direction, even if nothing has changed."""

STANDBY_TIMEOUT_SECONDS = 10.0
"""How long a standby may go without sending a message before it is considered lost."""


class Peer(Protocol):
    """What a client needs to connect to the `PeerServer` of another load balancer."""

    @property
    def address(self) -> str:
        """The `host:port` of the peer port."""

    @property
    def key(self) -> str:
        """The value for `KEY_HEADER`."""


class LeaderUpdate(ControlMessage):
    """A message from the leader to a standby.

    Args:
        rotation: One service's new list of replicas in rotation, or None if none changed. Its times
            are in seconds from now, because the clocks of two machines differ.
        leaving: Whether the leader is shutting down and wants a standby to take over.
        services: The services that replace the standby's configured ones, or None if they are unchanged.
        rotations: The replicas that belong to `services`, so that no request meets one without the other.
        is_upgrade_reverted: See `BalancerProcessContext.is_upgrade_reverted`.
    """

    services: list[ServiceMessage] | None = None
    rotation: RotationUpdate | None = None
    leaving: bool = False
    rotations: list[RotationUpdate] = Field(default_factory=list)
    is_upgrade_reverted: bool = False


class StandbyStatus(ControlMessage):
    """Tells the leader whether a standby is willing to take over, and which services it has configured."""

    kind: Literal["candidacy"] = "candidacy"
    willing: bool
    given: str = Field(default="", repr=False)
    """The standby's loaded configuration as JSON (a `LoadedConfig`), or empty if it has none."""


StandbyMessage = StandbyStatus | ProxyProcessReport | LeaseEnded
"""A message from a standby to the leader."""

STANDBY_MESSAGE_ADAPTER: TypeAdapter[StandbyMessage] = TypeAdapter(
    Annotated[StandbyMessage, Field(discriminator="kind")], config=ConfigDict(defer_build=True)
)


class EngineOffer(ControlMessage):
    """Tells the leader on which Swarm node a standby runs.

    Args:
        nonce: A random value for this connection, which makes the signatures of other connections useless.
    """

    node_id: str
    node_name: str
    nonce: str


class TunnelRequest(ControlMessage):
    """Asks a standby to connect its Docker Engine to a port of the leader, and to send `token` first.

    Args:
        signature: Proves that the sender has read `LockHolder.signing_key`.
    """

    port: int = Field(gt=0, lt=65536)
    token: str = Field(repr=False)
    signature: str


def shift_times(rotation: RotationUpdate, seconds: float) -> RotationUpdate:
    """Return `rotation` with `seconds` added to its times. This converts them between a machine's own clock
    and the relative times that messages carry.
    """
    paused_until = rotation.paused_until + seconds if rotation.paused_until else 0.0
    blocked_at = {lease_id: at + seconds for lease_id, at in rotation.blocked_at.items()}
    return rotation.model_copy(update={"paused_until": paused_until, "blocked_at": blocked_at})
