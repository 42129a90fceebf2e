"""One service: a pool of replicas with versions, jobs and logs.

The modules, in reading order:

- `builder`: creates the parts of a service, and connects them.
- `core`: opens and closes the parts, applies configuration changes and runs the control loop.
- `startup`: loads the saved state, or creates the first one.
- `sample_check`: tells whether only the samples have run, which admits guests.
- `event_recorder`: writes events to the log, the event stream and the metrics.
- `failure_streak`: decides which of a replica's repeated failures are logged. No I/O.
"""
