"""The command-line interface.

`commands` parses the command line, and `client` calls the admin API. `follow` watches what a command has
started, and `output` formats the results. `project` and `compose` implement `up` for a project with an
`lb.toml` and for a Compose project. `server` implements `setup`.

The modules, in reading order:

- `main`: the entry point, which sets up signals and the port first.
- `early_bind`: binds the port before the configuration is loaded.
- `address`: the kinds of address at which a load balancer is reached.
- `errors`: the errors with which a command fails.
- `build_info`: tells whether the data path is compiled, and how to compile it.
- `shared_options`: option helpers that several commands share.
"""
