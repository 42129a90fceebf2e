"""Deploys the project that an `lb.toml` describes.

The modules, in reading order:

- `lookup`: finds the project of a directory, with its name, server and destination.
- `known_servers`: the servers that may get the admin token.
- `origin`: tells the repositories of two projects apart.
- `scope`: the services of a server that belong to the project.
- `detection`: the rules of `init`.
- `guess`: the result of such a rule.
- `python_rules`: the rules for Python projects.
- `python_build`: the commands that install a project's Python and its packages.
- `django_rules`: the rules for the settings of Django.
- `node_rules`: the rules for a `package.json`.
- `static_rules`: the rule for a directory with an `index.html`.
- `dockerfile`: reads what those rules need from a Dockerfile.
- `data_rules`: the rules for `persist` and `volume`.
- `ignore_file`: the `.dockerignore` that `init` writes.
- `build_variables`: the warning about the variables that a build lacks without `.env`.
- `file`: reads a project's file, and resolves its paths on the client.
- `destination`: keeps a destination from inheriting the secrets, data and names of production.
- `shell_variables`: refuses a protection in a variable that `up` does not read.
- `dates`: rejects the TOML values that JSON lacks, for `apply` too.
- `code`: the folder or image of a project's service.
- `deployment`: the steps of `up`.
"""
