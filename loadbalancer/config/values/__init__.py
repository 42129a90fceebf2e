"""Parses and validates the values of options.

The modules, in reading order:

- `types`: validated types for option values.
- `lists`: the ways to give several values to a repeatable option.
- `traits`: the traits with which a declaration says how its option is treated.
- `data_paths`: the syntax of `persist`, `disposable` and `renamed-from`.
- `path_patterns`: the syntax of the patterns in `private`.
- `route_paths`: the paths of route tables, and where their redirects lead.
- `mounts`: tells which data a volume mount refers to.
- `shell`: the rule that decides whether a command gets a shell.
- `shell_syntax`: finds the words, lines and last program of a command.
- `command_line`: describes the mistakes in a command line without revealing a secret.
- `cron_schedule`: evaluates cron schedules.
- `htpasswd`: parses and generates htpasswd entries for basic auth.
- `validators`: validates values in the syntax of `docker run`.
- `ulimits`: parses the values of `--ulimit`.
- `masked_names`: masks the names of variables that may be a piece of a secret.
- `env_file`: parses environment files as Docker Compose does.
- `text_file`: decodes user-supplied text files.
"""
