"""Finds the consequences of a plan that its user may not expect. No I/O.

A check is a function that yields `Finding`s. To add one, write it in the module of its topic, and enter it in
`checklist.CHECKS`. What it needs to know about folders, volumes or containers comes from `plan.facts`.

- `checklist`: the list of all checks, and the function that runs them.
- `consent`: refuses a change whose findings have a cost, unless its request consents.
- `sites`: the processes that go, and the requests that go elsewhere.
- `access`: the requests that leave an access control.
- `open_services`: an open service inside a protected one.
- `route_tables`: a route table whose requests go to another service.
- `volumes`: the volumes that are detached, hidden or shared.
- `persistent_paths`: what changing or removing a service does to `persist`.
- `folders`: the files that stay behind in a version's folder.
- `containers`: the files that stay behind with their containers.
- `renaming`: the data that stays with a service's former name.
- `writers`: two instances that write to the same data.
- `split_saves`: two versions that each save their own copy of a persistent file.
- `replicas`: what is lost with the replicas that a change replaces.
- `versions`: what is unusual about the new or the restored version.
- `options`: the settings that will not have the effect that they seem to have.
- `advice`: the lists of paths and the remedies that the checks of data share.
- `move_script`: the shell script that moves data files into a directory.
"""
