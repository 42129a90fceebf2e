"""Keeps the desired state and the leader lock in the Docker Engine.

The modules, in reading order:

- `store`: persists the desired state in the engine.
- `copy`: a copy of a Compose project's state that survives a prune.
- `leader_lock`: the leader lock interface.
- `volume_leader_lock`: the leader lock on a single engine.
"""
