"""Replica runtimes: adapters that implement the `Backend` interface of `fleet.model.backend`.

The `process` package runs replicas as local processes, `docker` as containers on one engine, and `swarm` as
Docker Swarm services.

The shared modules, in reading order:

- `interrupted_jobs`: reports the jobs that a killed load balancer left behind.
- `fleet_parts`: what `loadbalancer destroy` removes.
- `replica_env`: the environment variables that identify a replica.
- `output_logger`: copies the output of a replica to the load balancer's log.
- `read_pacing`: decides how long that output collects between two reads.
- `procfs`: reads process and socket information from /proc.
"""
