"""The fast lane: HTTP/1.1 on uvloop and httptools, with a small protocol class for each side.

The modules, in reading order:

- `lane`: accepts clients, and looks at all deadlines.
- `door`: new connections while the lane is full: operators get in, and others are refused.
- `serve`: the life of a request: a generator that sockets resume, with its attempts as a loop.
- `client`: what `serve` knows of a client: a connection, or a stream of HTTP/2.
- `client_connection`: a client with HTTP/1.1, one request after the other.
- `replica`: what `serve` knows of a replica: a connection, or a stream.
- `upstream`: a connection to a replica with HTTP/1.1.
- `pool`: the connections to one replica.
- `connector`: opens them.
- `login`: the connection that a client has logged in on.
- `tunnel`: goes on with another protocol.
- `batching`: reads, serves and writes several messages in a row.
- `common`: what the connections of a lane share.

Pure:

- `side`: where heads and bodies end, at both ends of a connection.
- `client_side`: bytes in, requests out.
- `replica_side`: bytes in, answers out.
- `http1_answer`: writes answers.
- `bodies`: chunks.
- `websocket_frames`: where another frame may be sent.
- `grpc`: deadlines and statuses of its calls.
- `first_target`: what a new connection asks for, at a glance.
"""
