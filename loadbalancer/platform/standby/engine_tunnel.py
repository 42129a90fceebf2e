"""Gives the leader of a Swarm access to the Docker Engine on the node of each standby.

A standby keeps a second WebSocket open to the leader, and authenticates with the key from the leader lock.
For each connection that the leader needs, it listens on a free port and sends a `TunnelRequest`. The standby
connects to that port, presents the request's token, and relays bytes between the leader and its engine.

Access to an engine amounts to root on its node. The standby connects only to the address in the leader lock,
but Swarm may have given a dead leader's address to a replica. The leader therefore signs each request with a
second key from the lock, which only those who can already use a manager's engine can read.

A tunnel is a plain TCP connection because a WebSocket has no half-close, which ends the input of a job, and
because Hypercorn applies no backpressure to one.
"""

import asyncio
import hmac
import socket
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial

import aiohttp
import structlog
from aiodocker import Docker
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, WebsocketScope
from yarl import URL

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.client import connect, engine_call
from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.backends.swarm.peer_engines import PeerEngines
from loadbalancer.errors import BackendError, EngineUnavailableError
from loadbalancer.net.relay import RELAY_BYTES, copy_stream
from loadbalancer.platform.standby.failover import FailoverManager
from loadbalancer.platform.standby.messages import (
    ENGINE_PATH,
    KEY_HEADER,
    STANDBY_TIMEOUT_SECONDS,
    EngineOffer,
    TunnelRequest,
)
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.util.tasks import BackgroundTasks, run_with_helpers
from loadbalancer.util.waiting import wait_for_first

OFFER_INTERVAL_SECONDS = 2.0
"""How often a standby repeats its `EngineOffer` to show that it is alive, or tries to connect again."""

CONNECT_TIMEOUT_SECONDS = 10.0
"""Timeout for opening the WebSocket or a tunnel."""

PING_INTERVAL_SECONDS = 20.0
"""How often a standby pings the leader. After a partition, TCP alone could take minutes to notice that the
leader has closed the WebSocket.
"""


log = structlog.get_logger(__name__)


class TunnelServer:
    """The leader's end, which adds the engine of each connected standby to `engines`.

    It does not wait until this load balancer has started as the leader, because that start may need an image
    from another node. A standby uses the key only while this load balancer holds the lock.
    """

    def __init__(self, identity: LockHolder, engines: PeerEngines) -> None:
        self._identity = identity
        self._engines = engines
        self._closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def close(self) -> None:
        """Disconnect the standbys, whose connections would delay the shutdown of the server."""
        self._closed.set_result(None)

    def register(self, server: PeerServer) -> None:
        server.add_endpoint(ENGINE_PATH, self._serve_standby)

    async def _serve_standby(
        self, scope: WebsocketScope, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        await self._provide_engine(scope, receive, send)
        await send({"type": "websocket.close", "code": 1000, "reason": None})

    async def _provide_engine(
        self, scope: WebsocketScope, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        if (offer := await self._receive_offer(receive)) is None or scope["server"] is None:
            return
        host = scope["server"][0].removeprefix("::ffff:")
        open_tunnel = partial(_open_tunnel, self._identity, offer, host, send)
        async with self._engines.register(offer.node_id, open_tunnel):
            log.info("node connected", code=LogCode.NODE_CONNECTED, node=offer.node_name)
            while await self._receive_offer(receive) is not None:
                pass
        log.info("node disconnected", code=LogCode.NODE_DISCONNECTED, node=offer.node_name)

    async def _receive_offer(self, receive: ASGIReceiveCallable) -> EngineOffer | None:
        """Return the standby's next message, or None if the standby is lost or the server shuts down."""
        offer = None

        async def read() -> None:
            nonlocal offer
            event = await receive()
            if event["type"] == "websocket.receive":
                with suppress(ValueError):
                    offer = EngineOffer.model_validate_json(event["text"] or "")

        await wait_for_first(self._closed, work=read(), timeout=STANDBY_TIMEOUT_SECONDS)
        return offer


def _sign_request(leader: LockHolder, offer: EngineOffer, port: int, token: str) -> str:
    return hmac.digest(leader.signing_key.encode(), f"{offer.nonce} {port} {token}".encode(), "sha256").hex()


async def _open_tunnel(
    leader: LockHolder, offer: EngineOffer, host: str, send: ASGISendCallable
) -> socket.socket:
    """Have a standby connect to a new port on `host`, and return that connection. Implements `OpenTunnel`."""
    loop = asyncio.get_running_loop()
    token = new_token()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET

    try:
        with socket.create_server((host, 0), family=family) as listener:
            listener.setblocking(False)
            port = listener.getsockname()[1]
            request = TunnelRequest(
                port=port, token=token, signature=_sign_request(leader, offer, port, token)
            )

            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                await send({"type": "websocket.send", "bytes": None, "text": request.model_dump_json()})
                while True:
                    connection, _ = await loop.sock_accept(listener)
                    with ExitStack() as unless_accepted:
                        unless_accepted.enter_context(connection)
                        if hmac.compare_digest(await _read_exactly(connection, len(token)), token.encode()):
                            unless_accepted.pop_all()
                            return connection
    except OSError as error:
        reason = str(error) or f"no response within {CONNECT_TIMEOUT_SECONDS:g} s"
        raise EngineUnavailableError(f"cannot reach the load balancer on that node: {reason}") from error


async def _read_exactly(connection: socket.socket, size: int) -> bytes:
    """Return the next `size` bytes, or fewer if the connection ends."""
    loop = asyncio.get_running_loop()
    data = b""
    while len(data) < size and (part := await loop.sock_recv(connection, size - len(data))):
        data += part
    return data


async def offer_engine_to_leaders(failover: FailoverManager) -> None:
    """The standby's end: offer this node's engine to whichever load balancer leads. Runs until cancelled."""
    while True:
        takeover = failover.takeover
        if (holder := failover.remote_leader) is None or not holder.signing_key:
            await wait_for_first(takeover)
        else:
            await wait_for_first(takeover, work=_keep_offering(holder))


async def _keep_offering(holder: LockHolder) -> None:
    while True:
        try:
            async with connect() as docker:
                await offer_engine(holder, docker)
        except (aiohttp.ClientError, OSError, ValueError, BackendError) as error:
            # `failover` already warns about an unreachable leader.
            log.debug(
                "cannot offer the Docker Engine to the active load balancer",
                code=LogCode.ENGINE_OFFER_FAILED,
                reason=str(error) or type(error).__name__,
            )
        await asyncio.sleep(OFFER_INTERVAL_SECONDS)


async def offer_engine(holder: LockHolder, docker: Docker) -> None:
    """Open the tunnels that the leader requests, until the WebSocket closes. That breaks the tunnels too.

    Raises:
        ValueError: A request is malformed, or is not from the holder of the leader lock.
    """
    url = URL(f"http://{holder.address}{ENGINE_PATH}")
    tunnels = BackgroundTasks(OSError)

    async def serve_requests(websocket: aiohttp.ClientWebSocketResponse[bool], offer: EngineOffer) -> None:
        async for message in websocket:
            if message.type is aiohttp.WSMsgType.TEXT:
                request = TunnelRequest.model_validate_json(message.data)
                expected = _sign_request(holder, offer, request.port, request.token)
                if not hmac.compare_digest(request.signature.encode(), expected.encode()):
                    raise ValueError("a request was not signed with the key in the leader lock")
                tunnels.start(_run_tunnel(url.host or "", request, docker), "engine tunnel")

    async def repeat_offer(websocket: aiohttp.ClientWebSocketResponse[bool], offer: EngineOffer) -> None:
        while True:
            await websocket.send_str(offer.model_dump_json())
            await asyncio.sleep(OFFER_INTERVAL_SECONDS)

    timeout = aiohttp.ClientTimeout(total=None)
    # The session closes before the WebSocket, whose closing handshake would wait for a frozen leader.
    async with AsyncExitStack() as stack, aiohttp.ClientSession(timeout=timeout) as session:
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            websocket = await session.ws_connect(
                url, headers={KEY_HEADER: holder.key}, heartbeat=PING_INTERVAL_SECONDS
            )
        stack.push_async_callback(websocket.close)
        try:
            async with engine_call("identify this node"):
                info = await docker.system.info()
            offer = EngineOffer(node_id=info["Swarm"]["NodeID"], node_name=info["Name"], nonce=new_token())
            await run_with_helpers(serve_requests(websocket, offer), repeat_offer(websocket, offer))
        finally:
            await tunnels.cancel()


async def _run_tunnel(host: str, request: TunnelRequest, docker: Docker) -> None:
    with ExitStack() as stack:
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            from_leader, to_leader = await asyncio.open_connection(host, request.port, limit=RELAY_BYTES)
            stack.callback(to_leader.transport.abort)
            to_leader.write(request.token.encode())
            from_engine, to_engine = await _connect_to_engine(docker)
            stack.callback(to_engine.transport.abort)
        # The engine has the last word on every connection.
        await run_with_helpers(copy_stream(from_engine, to_leader), copy_stream(from_leader, to_engine))


async def _connect_to_engine(docker: Docker) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    connector = docker.connector
    if isinstance(connector, aiohttp.UnixConnector):
        return await asyncio.open_unix_connection(connector.path, limit=RELAY_BYTES)
    if not isinstance(connector, aiohttp.TCPConnector):
        raise ConnectionError("DOCKER_HOST is neither a Unix socket nor a TCP address")
    url = URL(docker.docker_host)
    context = (connector._ssl or True) if url.scheme == "https" else None
    return await asyncio.open_connection(url.host, url.port, ssl=context, limit=RELAY_BYTES)
