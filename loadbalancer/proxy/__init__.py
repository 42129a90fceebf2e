"""The data plane: a reverse proxy that forwards client (downstream) requests to replicas (upstreams).

The modules, in reading order:

- `server`: the proxy server, which accepts connections and enforces their deadlines.
"""
