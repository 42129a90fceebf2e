"""The standby's connection to the leader, from which the election learns whether the leader is alive."""

import asyncio
from collections.abc import Callable
from functools import partial

import aiohttp

from loadbalancer.artifacts.static.manager import StaticCache
from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.platform.standby.election import LeaderElection
from loadbalancer.platform.standby.messages import KEEP_ALIVE_SECONDS, LeaderUpdate, StandbyStatus
from loadbalancer.platform.standby.rotation_client import (
    CONNECT_TIMEOUT_SECONDS,
    LeaderSocket,
    RotationClient,
    connect_to_leader,
    receive_update,
)
from loadbalancer.platform.standby.static_files import StandbyStaticFiles
from loadbalancer.proxy.services.registry import ServiceRegistry

STALL_PROBE_SECONDS = 0.1
"""The interval of the timer that detects a stall of this process. A smaller delay of the timer is ignored."""


class _Stopwatch:
    """Measures the time during which the event loop is responsive. A load balancer that starts on a busy
    machine stalls for seconds, and must not count those as the leader's silence.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._stalled_seconds = 0.0
        self._seconds: float | None = None
        self._due_at = self._started_at + STALL_PROBE_SECONDS
        self._timer = self._loop.call_later(STALL_PROBE_SECONDS, self._probe)

    def stop(self) -> float:
        """Return the seconds between the start and the first call, without the stalls."""
        if self._seconds is None:
            self._timer.cancel()
            self._record_delay()
            self._seconds = self._loop.time() - self._started_at - self._stalled_seconds
        return self._seconds

    def _probe(self) -> None:
        self._record_delay()
        self._due_at = self._loop.time() + STALL_PROBE_SECONDS
        self._timer = self._loop.call_later(STALL_PROBE_SECONDS, self._probe)

    def _record_delay(self) -> None:
        if (delay := self._loop.time() - self._due_at) > STALL_PROBE_SECONDS:
            self._stalled_seconds += delay


class LeaderClient(RotationClient):
    """A `RotationClient` that takes part in the election. It is reused when the leader changes.

    Args:
        election: Is told when a message from the leader arrives, and when none does.
        get_config_json: Returns this load balancer's configuration as JSON, for `StandbyStatus`.
        on_follow: Is given each leader before this load balancer connects to it.
        on_revert: Is called for each message from a leader whose upgrade has been reverted.
    """

    def __init__(
        self,
        registry: ServiceRegistry,
        election: LeaderElection,
        settings: Callable[[], GlobalOptions],
        get_config_json: Callable[[], str],
        static_cache: StaticCache | None = None,
        on_follow: Callable[[LockHolder], None] = lambda _: None,
        on_revert: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(
            registry, settings, lambda: StandbyStaticFiles(static_cache) if static_cache else None
        )
        self._election = election
        self._get_config_json = get_config_json
        self._on_follow = on_follow
        self._on_revert = on_revert

    async def follow(self, holder: LockHolder) -> str:
        """Connect to the leader and apply its updates until the connection closes or fails. Return a
        description of why the connection ended, for the log.
        """
        self._on_follow(holder)

        stopwatch = _Stopwatch()
        is_unanswered = False
        try:
            async with connect_to_leader(holder, CONNECT_TIMEOUT_SECONDS) as socket:
                stopwatch.stop()
                self._election.record_heartbeat()
                await self.run_session(socket, partial(self._receive_update, holder, socket))
                return "the leader closed the connection"
        except aiohttp.WSServerHandshakeError as error:
            return f"the leader responded with status {error.status}, so it is no longer or not yet active"
        except aiohttp.ConnectionTimeoutError:
            reason = f"connecting to {holder.address} timed out"
        except TimeoutError:
            is_unanswered = True
            reason = "the leader accepted the connection but did not respond"
        except (aiohttp.ClientError, OSError) as error:
            reason = str(error) or type(error).__name__
        finally:
            seconds = stopwatch.stop()

        # The kernel has accepted the connection, unless a stall kept the connect timeout from firing.
        if is_unanswered and seconds > CONNECT_TIMEOUT_SECONDS:
            self._election.record_connection()
        self._election.record_silence(min(seconds, 2 * CONNECT_TIMEOUT_SECONDS))
        return reason

    async def _receive_update(self, holder: LockHolder, socket: LeaderSocket) -> LeaderUpdate | None:
        while True:
            try:
                update = await receive_update(socket, KEEP_ALIVE_SECONDS)
            except TimeoutError:
                # After a network failure, TCP could take minutes to resume or to end the connection.
                if problem := self._election.network_problem:
                    raise ConnectionError(problem) from None

                # Count only one step: if this process was frozen, the leader's messages are already waiting.
                self._election.record_silence(KEEP_ALIVE_SECONDS)
                continue
            if update is not None:
                self._election.record_heartbeat()
                if update.is_upgrade_reverted:
                    self._on_revert()
                if update.leaving:
                    self._election.record_resignation(holder)
            return update

    def _get_status(self) -> StandbyStatus:
        return StandbyStatus(willing=self._election.is_candidate, given=self._get_config_json())
