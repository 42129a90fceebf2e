"""The transport layer: socket handling below HTTP.

The modules, in reading order:

- `acceptor`: accepts connections and performs their handshakes.
- `proxy_protocol`: parses HAProxy's PROXY protocol header.
- `tls_alpn_challenge`: detects ACME TLS-ALPN-01 validation connections.
- `plaintext_on_tls`: rejects plaintext HTTP on an HTTPS port.
- `https_redirect`: redirects HTTP to HTTPS and serves ACME HTTP-01 challenges.
- `lingering_close`: closes a connection without losing the response.
- `unsent_limit`: lets the kernel queue more of a large file.
- `spool`: holds a body in memory and on disk, between a fast and a slow peer.
- `batching`: batches reads and writes within an event loop iteration.
- `burst_queue`: spreads the first requests of many connections over several iterations.
- `http2_transport`: the write path shared by downstream and upstream HTTP/2 connections.
"""
