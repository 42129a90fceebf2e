"""An aiohttp connector that authenticates to the user's own load balancers with their generated tokens."""

from http import HTTPStatus
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.config.token_files import find_token


class TokenConnector(aiohttp.TCPConnector):
    """Adds the generated admin token to each request whose connection has reached its load balancer.

    That token replaces any other, because such a load balancer was given none. Use the connector only for
    admin paths, or the application would get the token.
    """

    async def connect(self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any) -> Connection:
        connection = await super().connect(req, *args, **kwargs)

        if (transport := connection.transport) is not None:
            own, peer = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
            if own and peer and (token := find_token(get_state_folder(), own[0], peer[0], peer[1])):
                req.headers["Authorization"] = f"Bearer {token}"
        return connection


async def retry_once_started(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Repeat a request that was refused for lack of a token. This is a client middleware.

    Connections wait for a load balancer that is starting. It offers its token only just before it responds.
    """
    response = await send(request)
    if response.status != HTTPStatus.UNAUTHORIZED or "Authorization" in request.headers:
        return response

    response.close()
    return await send(request)
