"""Request handling that is independent of the HTTP version. Each request is handled by a generator that
socket callbacks resume, as `handler` explains.

The modules, in reading order:

- `handler`: the request lifecycle, from routing through retries to the response.
- `access`: runs the request middleware, and checks a waiting request against new access controls.
- `uploads`: buffers a request body, and forwards the rest of one after an early response.
- `abandoned_upload`: delivers a buffered request body after its client has left.
- `forwarding`: sends the request to one upstream, and decides whether another attempt follows.
- `attempt`: a request on one replica. It counts each response or error, such as a 500, for that replica.
- `hedge`: the copy of a slow read on a second replica.
- `overtaken_request`: awaits a request that has lost to its hedge, to tell a slow replica from a stuck one.
- `outcomes`: the table of what the end of a request means for its replica.
- `responses`: sends an upstream's response, a local response or an error to the client.
- `stream_load`: tells a stream that is work from an idle subscription.
- `slow_client`: detects a download that should be read ahead after all.
- `session`: the handler's interface to a client's HTTP/1.1 connection or HTTP/2 or HTTP/3 stream.
- `static_handler`: responds with a static file.
- `navigation_vary`: sets `Vary` on the URLs of a single-page application.
- `file_channel`: reads a static file in threads, or sends it with `sendfile`.
- `tunnel`: relays bytes after a protocol upgrade.
- `context`: the state that all connections of a proxy server share.
"""
