"""An HTTP load balancer and reverse proxy that manages its own replicas.

The control plane (`control`, `fleet`, `backends`) starts replicas, checks their health and publishes routing
snapshots. The data plane (`proxy`, `routing`) reads those snapshots to forward requests.
`docs/architecture.md` describes each package.

The modules, in reading order:

- `snapshot_publisher`: passes routing snapshots, pauses and maintenance mode to the data plane.
- `errors`: the exceptions that users may see.
- `local_response`: the responses that the load balancer generates itself.
- `bundled`: runs the `server` and `analysis` packages from an installed wheel.
- `compat`: keeps renamed modules, classes and functions importable under their old names.
"""

from loadbalancer import compat

__version__ = "1.4.0"

compat.install(__name__)
