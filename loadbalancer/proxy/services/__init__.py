"""The data plane's service registry, with its router and request accounting.

The modules, in reading order:

- `router`: matches a request's host and path to a service.
- `registry`: the services of this process, with their snapshots and metrics.
- `host_users`: finds the users of the services that share a host.
- `slow_policy`: names a slow policy file in the log.
- `accounting`: updates the request metrics.
- `request_recorder`: builds the records for the access log and traces.
- `telemetry_setup`: starts and stops the access log and the trace exporter.
"""
