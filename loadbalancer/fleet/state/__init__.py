"""The desired state of a pool, as an immutable value, and its persistence.

The modules, in reading order:

- `replicas`: the part of the desired state that `/add`, `/rm` and scaling change.
- `store`: persists each update before it takes effect.
- `adoption`: matches the instances found at startup with the saved state. No I/O.
- `start_timeouts`: carries the newest `start-timeout` through a rollback. No I/O.
"""
