"""Upstream connections to replicas, and their connection pools.

The modules, in reading order:

- `channel`: the interface between the request handler and an upstream connection or stream.
- `http1`: an HTTP/1.1 connection.
- `http1_pool`: the HTTP/1.1 connection pool of one replica.
- `connector`: the base class of the pools, which opens connections.
- `connect_attempts`: the pending connection attempts of a pool, and their timeout.
- `pinned`: connection pinning for connection-bound authentication (NTLM).
- `http2_pool`: the HTTP/2 connection pool of one replica.
- `idle_timeout`: learns how long a replica keeps idle connections open.
- `keep_alive`: learns whether a replica keeps connections open at all.
- `http2`: an HTTP/2 connection and its streams.
"""
