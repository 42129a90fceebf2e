"""An HTTP load balancer and reverse proxy that manages its own replicas.

**The core** balances requests. `fleet` keeps the replicas running on one of the `backends`, checks their
health and publishes routing snapshots. `proxy` reads those snapshots and forwards each request to the replica
that `routing` picks, in this process or in several `workers`. `admin` serves `/rep`, `/add` and `/rm`.

**The platform** (`platform`) adds deployments, jobs, backups, automatic certificates and failover. The core
never imports it, so a reader of the core can skip it.

`app` assembles both into the server, and `cli` is the command line. The other packages are shared.
`docs/architecture.md` is the map of the packages.

The modules, in reading order:

- `snapshot_publisher`: passes routing snapshots, pauses and maintenance mode to the data plane.
- `errors`: the exceptions that users may see.
- `local_response`: the responses that the load balancer generates itself.
- `bundled`: runs the `server` and `analysis` packages from an installed wheel.
"""

__version__ = "2.0.0"
