"""Routing chooses the replica of a request. Pure: no I/O, no clock, no asyncio.

The modules, in reading order:

- `snapshot`: the upstreams in rotation, with the policy and the ring.
- `upstream`: a replica as requests see it.
- `work`: the requests that it may be working on.
- `keys`: takes the key of a request.
- `hashing`: the hashes of keys and virtual servers.
- `ring`: goes from a key's slot to its replicas.
- `own_ring`: hash functions from a user's file.
- `placement`: which slots are whose.
- `policies`: choose a replica.
- `draws`: their random choices.
- `latency_policies`: peak EWMA and Prequal.
- `latency`: what these remember.
"""
