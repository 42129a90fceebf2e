"""The desired state of a fleet, as an immutable value, and its persistence.

The modules, in reading order:

- `store`: persists each update before it takes effect.
- `start_timeouts`: carries the newest `start-timeout` through a rollback. No I/O.
- `replicas`: the part of the desired state that `/add`, `/rm` and scaling change.
- `adoption`: matches the instances found at startup with the saved state. No I/O.
"""
