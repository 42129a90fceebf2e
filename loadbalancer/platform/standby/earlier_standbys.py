"""The leader's end of the connection from a standby whose release cannot read the state that it saves.

Such a standby never gets the services, because it may ignore some of their access controls.

- While the upgrade is pending, the leader asks it to take over. The earlier release thus leads, and saves
  every change in its own format, until its last load balancer has been replaced.
- After the commit, it could never lead. It gets one service without replicas in place of all others. It
  then responds with 503 to every request, and also to the health checks of whatever sends it traffic.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress

import structlog
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, WebsocketScope

from loadbalancer.api.log_codes import LogCode
from loadbalancer.migrations.formats import FORMAT
from loadbalancer.platform.standby.messages import (
    FORMAT_HEADER,
    KEEP_ALIVE_SECONDS,
    STANDBY_TIMEOUT_SECONDS,
    LeaderUpdate,
)
from loadbalancer.util.tasks import run_with_helpers
from loadbalancer.workers.messages import RotationUpdate, ServiceMessage

CONNECT_SECONDS = 5.0
"""How long a new leader waits for such standbys before it concludes that there are none. They need about a
second, but a wrong conclusion cannot be taken back.
"""

_NO_SERVICE = "outdated-standby"
"""Under the name of a real service, the standby would find replicas through the engine, and serve them."""

_SERVE_NOTHING = LeaderUpdate(
    services=[ServiceMessage(name=_NO_SERVICE, settings={}, described=True)],
    rotation=RotationUpdate(service=_NO_SERVICE, expects_upstream=False, members=[]),
)

log = structlog.get_logger(__name__)


def is_earlier_release(scope: WebsocketScope) -> bool:
    """Return whether the standby of a connection saves an earlier format. Without the header, it does."""
    number = dict(scope["headers"]).get(FORMAT_HEADER.encode(), b"")
    return not number.isdigit() or int(number) < FORMAT


class EarlierStandbys:
    """Serves those standbys, and knows whether any may be left.

    Args:
        is_leader: Returns whether this load balancer is the leader and has started its control plane.
        is_upgrade_pending: Returns whether the saved state is still that of the earlier release.
    """

    def __init__(self, is_leader: Callable[[], bool], is_upgrade_pending: Callable[[], bool]) -> None:
        self._is_leader = is_leader
        self._is_upgrade_pending = is_upgrade_pending
        self._clock = asyncio.get_running_loop().time
        self._connections = 0
        self._absent_at = -math.inf
        """From when on a standby would have connected, or infinity until the leader accepts connections."""

    def expect(self) -> None:
        """Record that a term begins to which standbys may connect."""
        self._absent_at = math.inf

    def find_obstacle(self) -> str:
        """Return why the upgrade must not be committed yet, or ""."""
        if not self._is_leader():
            return "this load balancer is not the leader; try again"
        if self._connections:
            return "a standby runs an earlier release; upgrade or stop it"

        self._absent_at = min(self._absent_at, self._clock() + CONNECT_SECONDS)
        return "a standby of an earlier release may yet connect" if self._clock() < self._absent_at else ""

    async def serve(self, address: str, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        """Serve one standby until it disconnects, or this load balancer is no longer the leader."""
        if self._is_upgrade_pending():
            log.info(
                "handing the fleet to a standby of an earlier release",
                code=LogCode.STANDBY_OUTDATED,
                address=address,
                remedy="upgrade that standby too",
            )
        else:
            log.error(
                "a standby of an earlier release serves nothing, and cannot take over",
                code=LogCode.STANDBY_OUTDATED,
                address=address,
                remedy="upgrade or stop that standby",
            )

        self._connections += 1
        try:
            await run_with_helpers(_wait_for_disconnect(receive), self._send_updates(send))
        finally:
            self._connections -= 1
            self.expect()  # It may connect again.

    async def _send_updates(self, send: ASGISendCallable) -> None:
        while self._is_leader():
            update = LeaderUpdate(leaving=True) if self._is_upgrade_pending() else _SERVE_NOTHING
            await send({"type": "websocket.send", "bytes": None, "text": update.model_dump_json()})
            await asyncio.sleep(KEEP_ALIVE_SECONDS)

        await send({"type": "websocket.close", "code": 1001, "reason": "not active any more"})


async def _wait_for_disconnect(receive: ASGIReceiveCallable) -> None:
    with suppress(TimeoutError):
        while True:
            async with asyncio.timeout(STANDBY_TIMEOUT_SECONDS):
                if (await receive())["type"] != "websocket.receive":
                    return
