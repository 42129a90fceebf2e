"""Sans-I/O HTTP/1.1: state machines that parse and encode messages without touching a socket.

Parsing relies on llhttp. A regular expression in its place does not make the proxy faster.

The modules, in reading order:

- `framing`: message framing shared by the server and the client role.
- `server`: the server role, which parses requests from clients.
- `client`: the client role, which parses responses from replicas.
- `response_writer`: encodes responses for clients.
- `chunked`: the chunked transfer coding.
"""
