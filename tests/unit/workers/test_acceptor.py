"""A proxy process shares its listening sockets with processes that are accepting from them."""

import os
import socket
from unittest.mock import create_autospec

from loadbalancer.proxy.server import ProxyServer
from loadbalancer.workers.worker import _Acceptor


async def test_taking_over_a_listener_does_not_make_it_block_in_other_processes() -> None:
    # The real server would restore the mode, and hide the moment in which another process can block.
    server = create_autospec(ProxyServer, instance=True)
    with socket.create_server(("127.0.0.1", 0)) as shared:
        shared.setblocking(False)
        with socket.socket(fileno=os.dup(shared.fileno())) as inherited:
            await _Acceptor(server, [inherited], None).accept([0])
            with server.listen.call_args.args[0] as listener:
                assert listener.getsockname() == shared.getsockname()
                assert not os.get_blocking(shared.fileno())
