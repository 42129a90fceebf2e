"""The reconcile loop, which starts and stops instances until they match the desired state.

The modules, in reading order:

- `planner`: computes the next actions. No I/O.
- `reconciler`: the loop that executes the actions.
- `instance_runner`: one task per instance, which does the work of its current phase.
- `instance_starter`: starts an instance, and waits until it is ready.
- `instance_stopper`: drains and stops an instance.
- `instance_rules`: the decisions of those two. No I/O.
- `unattended_stop`: the steps by which a stop waits for work in an unattended restart.
- `hang_diagnosis`: reads the output of an instance that has missed its heartbeats.
- `external_servers`: resolves the names of servers that run elsewhere.
"""
