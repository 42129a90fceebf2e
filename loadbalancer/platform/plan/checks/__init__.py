"""Finds the consequences of a plan that its user may not expect. No I/O.

- `access`: warns of a change that takes requests out of an access control.
- `route_tables`: warns of a route table whose requests go to another service.
- `containers`: says which files would be left behind with their containers.
- `advice`: the lists of paths and the remedies that these notes share.
- `move_script`: the shell script that moves data files into a directory.
- `persistent_paths`: finds what changing or removing a service does to its data.
- `folders`: says which files would be left behind in a version's folder.
- `sites`: puts that comparison into words.
- `volumes`: finds the steps that would detach, hide or share a volume.
"""
