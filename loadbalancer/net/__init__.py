"""Networking helpers: listening sockets, TLS, hostnames and file descriptor limits.

The modules, in reading order:

- `listeners`: TCP and Unix listening sockets, opened early so that connections queue during startup.
- `udp`: the UDP socket for HTTP/3.
- `hostnames`: hostname normalization and certificate name matching.
- `client_identity`: groups the IP addresses that count as one client.
- `poller`: waits for the sockets of clients and upstreams.
- `tcp_transport`: reads and writes such a socket for an asyncio protocol, and finishes or fails it.
- `tls_transport`: TLS on top of a TCP transport, for clients and upstreams.
- `upstream_tls`: opens connections to upstreams, and verifies their certificates.
- `egress`: chooses the forward proxy for a webhook or a collector.
- `handshake_queue`: paces the TCP handshakes with an upstream, whose listen backlog may be small.
- `relay`: passes the other TCP ports of a Compose service on to a replica.
- `loop_detection`: recognizes requests that return to the load balancer.
- `reachability`: tells a host that the network does not reach from one whose program hangs.
- `sockets`: sets TCP options, and connects sockets without blocking.
- `fd_limit`: the file descriptor limit and budget.
- `speedups`: loads the C extension for socket I/O, head scanning and HPACK.
"""
