"""Heartbeats: one HTTP request that is sent to each replica at a fixed interval.

By default any answer below 500 is a good heartbeat, so that servers without the path `/heartbeat` (404) and
servers that only speak WebSocket (426) count as alive. A good heartbeat may tell the load of the replica. A
time-out, a refused or broken connection and all other answers are misses, except 503: that replica is alive
but not ready. A heartbeat that the load balancer cannot send, for lack of files or ports of its own, is
neither. Each replica has a loop of its own, so a slow replica does not delay the heartbeats of the others.
"""

import asyncio
import re
from dataclasses import dataclass

import aiohttp
import structlog
from yarl import URL

from loadbalancer.errors import is_own_limit
from loadbalancer.fleet.load import Load
from loadbalancer.fleet.replica_client import ReplicaClient
from loadbalancer.option_types import parse_statuses
from loadbalancer.routing.upstream import authority
from loadbalancer.service.version import ServiceSpec

USER_AGENT = "loadbalancer-heartbeat"
"""By this header a service tells heartbeats from requests, for example to leave them out of its log."""

# Both are parts of messages, which show bytes in Python's notation.
_HTTP2 = re.compile(r"b['\"](?:\\x[0-9a-f]{2}|.){3}\\x04\\x00\\x00\\x00\\x00\\x00")
"""A SETTINGS frame, the first that each HTTP/2 server sends (RFC 9113, sections 3.4 and 6.5)."""
_TLS = re.compile(r"b['\"]\\x15\\x03")
"""A TLS alert (RFC 8446, section 5.1)."""

log = structlog.get_logger("loadbalancer.fleet")


@dataclass(frozen=True, slots=True)
class Miss:
    """A missed heartbeat.

    Args:
        reason: Why it was missed, in words.
        timed_out: Whether the replica gave no answer in time.
        refused: Whether the replica accepts no connections.
        hint: What to look at, if the replica has never answered; may be empty.
    """

    reason: str
    timed_out: bool = False
    refused: bool = False
    hint: str = ""


@dataclass(frozen=True, slots=True)
class Unsent:
    """A heartbeat that the load balancer could not send. It says nothing about the replica.

    Args:
        reason: Why it could not be sent, in words.
    """

    reason: str


@dataclass(frozen=True, slots=True)
class NotReady:
    """The answer 503: the replica is alive, and takes no requests for now.

    Args:
        reason: The answer, in words.
    """

    reason: str


Heartbeat = Miss | NotReady | Unsent | Load | None
"""The outcome of a heartbeat. A good one is None, or the load that it tells."""

_LOADS = {"overloaded": Load.OVERLOADED, "draining": Load.DRAINING}
"""The values of the header `X-Load`; all others are ignored."""

NOT_READY = 503


@dataclass(frozen=True, slots=True)
class Check:
    """A heartbeat, and which answers are good.

    Args:
        path: Path and query.
        timeout: Seconds after which it is missed.
        host: The header `Host`; empty: the address of the replica.
        statuses: The good statuses, from and to; both belong to them.
    """

    path: str
    timeout: float
    host: str = ""
    statuses: tuple[int, int] = (100, 499)

    def of(self, spec: ServiceSpec | None) -> "Check":
        """Return the heartbeat of replicas that are made so: this one, unless they have one of their own."""
        if spec is None or not spec.heartbeat_path:
            return self
        statuses = parse_statuses(spec.heartbeat_status)
        return Check(spec.heartbeat_path, self.timeout, spec.heartbeat_host, statuses)


class Prober(ReplicaClient):
    """Sends heartbeats.

    Args:
        check: The heartbeat.
    """

    def __init__(self, check: Check) -> None:
        super().__init__(check.timeout, {"User-Agent": USER_AGENT})
        self._check = check

    def configure(self, check: Check) -> None:
        """Send another heartbeat from now on."""
        self._check, self._timeout = check, check.timeout

    async def probe(self, host: str, port: int, spec: ServiceSpec | None = None) -> Heartbeat:
        """Send one heartbeat.

        Args:
            host: Address of the replica.
            port: Port of the replica.
            spec: Of what the replica is made. Its own heartbeat takes precedence.
        """
        check = self._check.of(spec)
        url = URL(f"http://{authority(host, port)}{check.path}", encoded=True)
        headers = {"Host": check.host} if check.host else {}
        try:
            async with (
                self.limit(),
                self.session.get(url, headers=headers, allow_redirects=False) as response,
            ):
                return judge(check, response.status, response.headers.get("X-Load", ""))
        except TimeoutError:
            return late(check)
        except (aiohttp.ClientError, OSError) as error:
            cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
            if isinstance(cause, OSError) and is_own_limit(cause):
                reason = f"no heartbeat could be sent: {cause.strerror}"
                log.warning("heartbeat not sent", reason=reason)
                return Unsent(reason)
            if isinstance(error, aiohttp.ClientConnectorError):
                return refused(host, port)
            return Miss(f"heartbeat broken: {_in_words(error)}")


def judge(check: Check, status: int, load: str) -> Heartbeat:
    """Return the outcome of an answer.

    Args:
        check: The heartbeat.
        status: Status of the answer.
        load: Its header `X-Load`, or nothing.
    """
    first, last = check.statuses
    if first <= status <= last:
        return _LOADS.get(load.strip().lower())
    reason = f"heartbeat answered {status}"
    return NotReady(reason) if status == NOT_READY else Miss(reason)


def late(check: Check, asks: str = "--heartbeat-path") -> Miss:
    """Return the miss of a replica that gives no answer in time. It names the options, also once it was up.

    Args:
        check: The heartbeat.
        asks: The option that says what the replica is asked for.
    """
    options = f"see --heartbeat-timeout, and {asks} for what it is asked"
    return Miss(f"no heartbeat within {check.timeout:g} s ({options})", timed_out=True)


def refused(host: str, port: int) -> Miss:
    """Return the miss of a replica that accepts no connection, with what to look at.

    Args:
        host: Its address.
        port: Its port.
    """
    if host == "::1" or host.startswith("127."):
        hint = "it has to listen on the port in its variable PORT, which is $PORT in --command"
    else:
        hint = "it has to listen on all addresses (0.0.0.0), on the port that --replica-port names"
    return Miss(f"heartbeat refused at {authority(host, port)}", refused=True, hint=hint)


def _in_words(error: Exception) -> str:
    """Say what was wrong with an answer, without its bytes."""
    text = error.message if isinstance(error, aiohttp.ClientResponseError) else str(error)
    if _HTTP2.search(text):
        return (
            "it speaks HTTP/2 alone, as a gRPC service does: --upstream-protocol h2c is for it, "
            "with --heartbeat-grpc if it has a health service"
        )
    if _TLS.search(text):
        return "it speaks TLS, and replicas are asked by plain HTTP: have it serve without TLS"
    if "Bad status line" in text:
        return "its answer is not HTTP"
    if isinstance(error, aiohttp.ClientResponseError):
        first = text.partition("\n")[0].rstrip(": ")
        return f"its answer breaks the rules of HTTP: {first}"
    return text or type(error).__name__


class Ticker:
    """Ticks at a fixed rate. A late tick does not delay the next ones; ticks that were missed are skipped."""

    def __init__(self) -> None:
        self.restart()

    def restart(self) -> None:
        """Let the next tick follow after a whole interval."""
        self._last = asyncio.get_running_loop().time()

    async def tick(self, interval: float) -> None:
        """Return at the next tick, so many seconds after the last one."""
        now = asyncio.get_running_loop().time()
        self._last = max(self._last + interval, now)
        await asyncio.sleep(self._last - now)
