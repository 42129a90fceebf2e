"""The command-line interface.

`commands` parses the command line, `client` calls the admin API, and `output` shows the results. `project`
and `compose` implement `up` for a project with an `lb.toml` and for a Compose project. `server` implements
`setup`.

The modules, in reading order:

- `main`: the entry point, which sets up signals and the port first.
- `early_bind`: binds the port before the configuration is loaded.
- `build_info`: tells whether the data path is compiled, and how to compile it.
- `errors`: the errors with which a command fails.
- `shared_options`: option helpers that several commands share.
- `deprecated`: the functions of earlier releases.
- `address`: the kinds of address.
"""
