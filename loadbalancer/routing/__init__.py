"""Load balancing policies and consistent hashing. The package is pure: no I/O, clock or asyncio.

The modules, in reading order:

- `snapshot`: an immutable view of the upstreams in rotation, with their policy.
- `static_plan`: which versions' static files a service serves.
- `upstream`: a replica as the data path sees it.
- `origin`: how to reach a server that runs elsewhere.
- `server_kind`: recognizes the servers whose bodies are buffered.
- `work`: tracks the requests that a replica may be processing.
- `background`: finds the open requests that are no load, such as long polls.
- `failed_attempts`: the last requests that a replica has failed.
- `failed_keys`: tells the failures of a single key from those of its replica.
- `penalty`: remembers the requests that have ended badly on a replica.
- `steering`: the load of a replica, as the policies see it.
- `keys`: extracts the hash key from a request.
- `hashing`: hash functions for keys and virtual servers.
- `ring`: the consistent hash ring.
- `weighted_ring`: the default ring with members of different weights.
- `arcs`: the arcs of a ring, and the keys that move between two rings.
- `routing_file`: runs a user's ring file or policy file, and locates its mistakes.
- `own_ring`: custom hash functions from a ring file.
- `placement`: assigns virtual servers to slots.
- `policies`: the load balancing policies.
- `policy_table`: the names and properties of the policies.
- `policy_file`: a custom policy from a user's function.
- `draws`: random sampling of upstreams.
- `latency_policies`: peak EWMA and Prequal.
- `latency`: the latency estimators for those two policies.
"""

from loadbalancer.routing.ring import Ring
from loadbalancer.routing.weighted_ring import apply_weights

__all__ = ["Ring", "apply_weights"]
