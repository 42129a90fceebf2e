"""One service: a fleet of replicas with versions, jobs and logs.

The modules, in reading order:

- `service`: the commands that other packages call. It wires the parts together and runs the control loop.
- `view`: the queries that other packages call.
- `startup`: loads the saved state, or creates the first one.
- `event_recorder`: writes events to the log, the event stream and the metrics.
"""
