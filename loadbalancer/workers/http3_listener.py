"""Serves HTTP/3 in a process that may share the UDP port with proxy processes, or with another load balancer
process during a hot restart.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from loadbalancer.config.settings import Settings
from loadbalancer.net.udp import UdpPort
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.tls.context import CertificateSelector
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.workers.datagram_forwarder import PROCESS_TAG_BYTES, DatagramForwarder


@contextmanager
def serve_http3(
    server: ProxyServer, port: UdpPort, certificate: CertificateSelector, reset_key: str, settings: Settings
) -> Iterator[None]:
    """Serve HTTP/3 for the duration of a `with` block. See `Http3Endpoint` for `reset_key`."""
    from loadbalancer.proxy.downstream.http3_endpoint import Http3Endpoint  # aioquic is optional.

    tag = bytes.fromhex(new_token(PROCESS_TAG_BYTES))
    early_data = not settings.http3_no_early_data
    endpoint = Http3Endpoint(server, port, certificate, reset_key, tag, allows_early_data=early_data)
    server.serves_http3 = True
    with closing(endpoint), ExitStack() as stack:
        receive = endpoint.receive
        if sys.platform == "linux":  # Other systems have neither proxy processes nor a hot restart.
            receive = stack.enter_context(DatagramForwarder(port.encode_name(), tag, receive)).dispatch
        stack.enter_context(port.deliver_to(receive))
        stack.enter_context(server.on_replaced.subscribe(port.stop_receiving))
        yield
