"""Sans-I/O implementation of HTTP/2 (RFC 9113), for both client and upstream connections.

Each stream is one request, with the same routing, retries, limits, timeouts and metrics as in HTTP/1.1. The
framing layer is custom because the h2 library takes 135 µs for a typical request and response. The HPACK
decoder is tested against the hpack library, which is several times slower. As in nginx, responses are encoded
without the HPACK dynamic table.

Limits:

- A connection has at most 128 concurrent streams, as in nginx. The client queues further requests.
- The stream window is 256 KiB for up to four streams and shrinks to 64 KiB with more. An upload reaches 5
  MB/s at a 50 ms round trip, and one client uses less than 10 MiB. Reading from the replica pauses once 64
  KiB of a response is queued for the client.
- After an early response, the rest of the request is discarded for two seconds, and then the stream is reset.
- A head that exceeds `--max-head`, `--max-headers` or `--max-target` gets 431 or 414. One that is twice as
  large closes the connection.
- A header block may have 32 CONTINUATION frames (CVE-2024-27316).
- Resets, pings, settings, empty frames and malformed requests share a budget of 1,000, which refills by 100
  per second and by one for each response chunk (CVE-2023-44487, CVE-2019-9512, 9515 and 9518). If
  cancellations exhaust it, the connection is drained instead of closed.

The plaintext port serves both HTTP versions, so unrecognized bytes get an HTTP/1.1 400 instead of GOAWAY.
RST_STREAM from a client closes that request's upstream connection. If a replica aborts a response, the client
gets RST_STREAM with INTERNAL_ERROR. A WebSocket (RFC 8441) is a tunnel that ends when the replica closes it.
Clients built on the Python h2 library treat GOAWAY as the end of all streams, and retry their in-flight
requests themselves.

The modules, in reading order:

- `connection`: the state machine that both roles share.
- `server`: the server role, for client connections.
- `client`: the client role, for upstream connections (`--upstream-protocol h2c`).
- `frames`: frame encoding and error types.
- `header_blocks`: reassembly of header blocks.
- `hpack`: the HPACK decoder.
- `huffman`: Huffman decoding for HPACK.
- `header_fields`: validation and encoding of header fields.
- `request_decoder`: builds requests from header fields.
- `stream`: the state and flow-control windows of one stream.
- `stream_table`: the streams of a connection.
- `send_queue`: scheduling of outgoing frames.
- `flood_protection`: rate limiting of abusive frames.
"""
