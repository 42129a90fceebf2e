"""Sans-I/O message model: requests and responses, independent of the HTTP version.

The modules, in reading order:

- `limits`: size limits, connection limits and timeouts.
- `raw_head`: the byte representation that all message heads share.
- `request`: parses a request head and builds the upstream head.
- `request_line`: which methods are forwarded, and how a target is encoded.
- `rejected_request`: details of a request that was rejected during parsing.
- `request_body`: buffers a request body for retries.
- `response`: parses a response head and builds the downstream head.
- `response_repair`: repairs the defects of a response that leave no doubt about its meaning.
- `response_defects`: says what is wrong with a response that cannot be repaired.
- `live_transfers`: recognizes the live streams and resumable uploads that must not be buffered.
- `page_requests`: tells pages from static files, for the health checks.
- `peer`: the remote end of a client connection.
- `authority`: authority checks for HTTP/2 requests.
- `path_normalization`: path normalization, on which routing and access controls rely.
- `path_matcher`: decides whether a request may reach a private path or a route.
- `private_paths`: paths that are hidden from clients.
- `error_pages`: HTML error pages for browsers.
- `max_forwards`: the `Max-Forwards` header.
- `header_forwarding`: which headers are forwarded.
- `strip_prefix`: removes a service's path prefix.
- `trusted_proxies`: forwarding headers and trusted proxies.
- `request_ids`: request IDs and trace context.
- `connection_auth`: connection-bound authentication (NTLM, Negotiate).
- `grpc`: gRPC deadlines and status codes.
- `websocket_handshake`: recognizes a refused handshake, and computes `Sec-WebSocket-Accept`.
- `websocket_frames`: tracks WebSocket frame boundaries.
"""
