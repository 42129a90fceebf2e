"""What earlier releases have stored, as the data in `tests/frozen`.

To read it:

- `documents`: reads and writes that data, with placeholders for whatever belongs to one machine.
- `process`, `backups`, `engine`, `swarm`: freeze and thaw a state directory, a backup, and the objects of a
  Docker Engine or a Swarm.
- `thawed_server`: runs the current code on it.
- `view`: describes a running server as its users see it.

To make it:

- `freeze`: the command that adds a release.
- `released_server`: runs that release.
- `scenario`, `engine_scenario`, `compose`, `credentials`, `cases`, `option_files`: what the release is made
  to store.
"""
