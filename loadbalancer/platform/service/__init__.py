"""One service: a fleet of replicas with versions, jobs and logs.

The modules, in reading order:

- `service`: wires the parts together, applies configuration changes and runs the control loop.
- `startup`: loads the saved state, or creates the first one.
- `event_recorder`: writes events to the log, the event stream and the metrics.
- `deprecated`: the class `Fleet` of earlier releases, which was a whole service.
"""
