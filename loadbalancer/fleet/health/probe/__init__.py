"""The probes, which ask a replica how it is. They judge nothing: `fleet.rules.health` does that.

The modules, in reading order:

- `prober`: sends a heartbeat, and classifies its outcome.
- `http1`: a minimal HTTP/1.1 client for heartbeats.
- `http2`: heartbeats over HTTP/2, and gRPC health checks.
- `keep_alive`: finds out whether a server keeps connections open.
- `protocol_detection`: tells plain HTTP from TLS and FastCGI.
"""
