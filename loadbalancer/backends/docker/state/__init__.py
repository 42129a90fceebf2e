"""Keeps the desired state and the leader lock in the Docker Engine.

The modules, in reading order:

- `store`: persists the desired state in the engine.
- `copy`: a copy of a Compose project's state that survives a prune.
- `legacy`: migrates state saved before release 1.0.
- `leader_lock`: the leader lock interface.
- `volume_leader_lock`: the leader lock on a single engine.
"""
