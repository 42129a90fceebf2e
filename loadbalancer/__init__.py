"""An HTTP load balancer and reverse proxy that manages its own replicas.

The control plane (`control`, `fleet`, `backends`) starts replicas, checks their health and publishes routing
snapshots. The data plane (`proxy`, `routing`) reads those snapshots to forward requests.
`docs/architecture.md` describes each package.

The modules, in reading order:

- `app`: builds the components from the settings, runs them and shuts them down.
- `control_session`: builds the control plane and failover for the chosen backend.
- `frontend`: runs the proxy on the listening sockets, in this process or in proxy processes.
- `internal_server`: Hypercorn on the private admin socket and on the peer port.
- `snapshot_publisher`: passes routing snapshots, pauses and maintenance mode to the data plane.
- `errors`: the exceptions that users may see.
- `advice`: the commands and remedies that messages suggest.
- `error_codes`: the stable codes of errors.
- `log_codes`: the stable codes of log records.
- `local_response`: the responses that the load balancer generates itself.
- `bundled`: runs the `server` and `analysis` packages from an installed wheel.
- `compat`: keeps renamed modules, classes and functions importable under their old names.
"""

from loadbalancer import compat

__version__ = "1.3.0"

compat.install(__name__)
