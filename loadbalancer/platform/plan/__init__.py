"""Decides what a change to the services does, and checks that. No I/O.

The modules, in reading order:

- `change`: a request to change services, and its plan.
- `change_plan`: turns the stored state and a change request into a plan.
- `projects`: decides which services are wanted when a project changes its own.
- `renaming`: reads `renamed-from`.
- `key_edits`: says whether each key is added, changed or removed.
- `effects`: compares the services before and after a change, to find what visitors will notice.
- `access_map`: says which access control each path gets, and finds the paths that lack one.
- `facts`: what the checks know about folders, volumes and replicas.
- `checks`: finds the consequences of a plan that its user may not expect.
- `forecast`: says what a command will do to the replicas, and what visitors will notice.
- `transitions`: the updates that commands make to the desired state.
- `routes`: decides which service has each route.
- `change_groups`: makes a change to several services succeed or fail as one.
- `change_status`: derives the status of a service's change from the stored state.
- `failure_causes`: codes for why a configuration was not applied.
- `rollback_plan`: finds a project's last change, and what each service does to undo it.
"""
