"""Active health checks (heartbeats) and passive health checks.

The modules, in reading order:

- `heartbeat`: the heartbeat loop of one instance, which records its results under the FIFO lock.
- `heartbeat_sender`: sends one heartbeat, and excuses an instance that is working.
- `load_reports`: applies the readiness and the load that heartbeats report.
- `ejection`: takes a replica that fails requests out of rotation for a while.
- `slow_start`: raises a replica's share of the traffic step by step.
- `monitor`: connects all these for one serving instance.
- `probe`: sends heartbeats and classifies their outcomes.
- `probe_http1`: a minimal HTTP/1.1 client for heartbeats.
- `probe_http2`: heartbeats over HTTP/2, and gRPC health checks.
- `probe_keep_alive`: finds out whether a server keeps connections open.
- `worker`: the health checks of workers, which have no port.
- `probation`: tests and restarts a replica that completes no request.
- `readiness`: waits for the readiness check that a backend gives a new instance.
- `container_healthcheck`: decides when a new instance waits for the `healthcheck` of its Compose service.
- `protocol_detection`: tells plain HTTP from TLS and FastCGI.
- `log_filter`: removes heartbeat lines from a replica's output.
"""
