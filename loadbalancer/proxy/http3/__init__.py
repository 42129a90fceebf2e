"""Sans-I/O building blocks for serving HTTP/3 (RFC 9114), as an adapter around aioquic.

Each QUIC stream carries one request. Header fields follow the same rules as in HTTP/2. Heads are encoded
without the QPACK dynamic table, so a request never waits for another request's packet.
`docs/reference/http3.md` lists the limits.

- `frames`: parses request streams and encodes responses.
- `quic`: server-side overrides of aioquic, and the only module that uses its private API.
- `congestion`: loss-tolerant congestion control.
"""
