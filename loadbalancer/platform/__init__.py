"""The platform: deployments, projects, jobs, backups, certificates and failover, built on the core.

The core never imports this package. Each subpackage imports only those that follow it:

- `endpoints`: the endpoints that the platform adds to the admin API.
- `backup`: creates and restores backups.
- `playground`: lets the dashboard send traffic to the default sample, and break its replicas.
- `control`: carries out `up`, `apply`, `down` and `rollback`.
- `plan`: decides what those commands do. No I/O.
- `status`: diagnoses the services.
- `service`: one service, which is a pool with versions, jobs and logs.
- `deploy`: rolls a version out, or back.
- `logs`: keeps the output of replicas and jobs.
- `jobs`: runs commands, on demand or on a schedule.
- `standby`: fails over to another load balancer.
- `certificates`: orders and renews certificates.
- `state`: the stored versions, deployments and changes.
"""
