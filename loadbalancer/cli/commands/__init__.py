"""The Click commands and their options.

The modules, in reading order:

- `root`: the command group, with `serve`, `unit` and `help`.
- `serve_options`: the options of `serve`, and their help by topic.
- `key_help`: explains each configuration key, with its example and its guide.
- `repeated_options`: reports an option that names two targets.
- `aliases`: command aliases and "did you mean" suggestions.
- `operator`: collects the commands of the following modules in one group.
- `replicas`: the commands `rep`, `add`, `rm`, `scale` and `restart`.
- `deploy`: the commands `deploy` and `versions`.
- `rollback`: the command `rollback`.
- `failed_commands`: remembers how the last command in a directory has failed, for `rollback`.
- `objections`: decides whether that failure speaks against a rollback.
- `compose_changes`: remembers that `up` has replaced services that Compose runs, for `rollback`.
- `config`: the commands `apply` and `forget`.
- `init`: the command `init`.
- `project`: the commands `up`, `down` and `env`.
- `revert_upgrade`: the command `revert-upgrade`.
- `hot_restart`: the command `hot-restart`.
- `destroy`: the command `destroy`.
- `inspect`: the commands `status`, `services`, `certificates` and `logs`.
- `traffic`: the commands `get`, `client`, `pause` and `resume`.
- `ring`: the command `ring`.
- `jobs`: the commands `run` and `jobs`.
- `cron`: the command `cron`.
- `connection_options`: the options that select a load balancer and a service.
- `process_targets`: resolves arguments of the form `SERVICE.TYPE`.
- `setup`: the `setup` command.
- `dashboard`: the `dashboard` command.
- `backup`: the commands `backup` and `restore`.
"""
