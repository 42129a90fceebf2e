"""Runs the health checks, and applies their verdicts. `fleet.rules.health` has the rules, and a map of both.

The modules, in reading order:

- `heartbeat`: the heartbeat loop of one instance, which records its results under the FIFO lock.
- `heartbeat_sender`: sends one heartbeat, and excuses an instance that is working.
- `load_reports`: applies the readiness and the load that heartbeats report.
- `ejection`: takes a replica that fails requests out of rotation for a while.
- `probation`: tests and restarts a replica that completes no request.
- `slow_start`: raises a replica's share of the traffic step by step.
- `known_state`: applies a new instance's first load, and the history of its external server.
- `monitor`: connects all these for one serving instance.
- `reporting`: samples the overdue requests of all replicas.
- `probe`: the clients that send heartbeats.
- `worker`: the health checks of workers, which have no port.
- `readiness`: waits for the readiness check that a backend gives a new instance.
- `backup_start`: holds a backup back until the first heartbeats of its primaries have ended.
- `container_healthcheck`: decides when a new instance waits for the `healthcheck` of its Compose service.
- `log_filter`: removes heartbeat lines from a replica's output.
"""
