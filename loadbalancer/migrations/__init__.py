"""Converts what earlier releases have stored to the current format, when it is loaded.

This is the only package that knows old data. Everything else knows one shape of each document.

A migration takes plain JSON and returns it. It imports no model and reads no default, because those change,
whereas the meaning of a stored document must not. To change a format, raise `formats.FORMAT`, and give each
kind of document one more step.

The modules, in reading order:

- `formats`: the format number, and the loop that applies the steps.
- `service_state`: the steps for the state of one service.
- `before_1_3`: the part of them that needs the service's configuration and its running replicas.
- `service_list`: the steps for the list of services.
- `route_disguise`: undoes the form in which releases 1.13 and 1.14 stored and sent route tables.
- `specs`: completes and compares the specs of versions.
- `request_settings`: compares and combines request settings by the rules of release 1.2.0.
- `state_records`: converts the Docker objects that held the state before there was a document.
- `state_files`: the former names and encoding of the process backend's files.
- `releases`: what an upgrade has to know about the release that it replaces.
- `sample_fleets`: recognizes the state of a sample that had no fleet name of its own.
- `backups`: the format of a backup, and its manifest.
- `containers`: the containers and the networks of a Docker Engine.
- `volumes`: the labels of Docker volumes.
- `node_labels`: the labels that said which node of a Swarm has a volume.
- `compose`: the choices and the containers of a Compose project.
- `folders`: the files beside the version folders of processes.
"""
