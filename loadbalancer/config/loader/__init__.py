"""Layered configuration loader: merges flags, environment variables and a TOML file.

The modules, in reading order:

- `sources`: merges and validates the options from all sources.
- `combination_checks`: checks options against each other, and against the backend.
- `value_limits`: refuses a value that is too long.
- `value_notices`: finds valid values that do not mean what they seem to.
- `variable_notices`: finds `LB_` variables that have no effect.
- `last_good`: falls back to the last good configuration if the file is invalid at startup.
- `tolerated_errors`: configuration errors that `serve` only reports, and that `apply` rejects.
- `process_tables`: validates the `[process.NAME]` tables of a service.
- `cron_tables`: validates the `[cron.NAME]` tables of a service.
- `route_limits`: warns of a route whose `allow` or `rate-limit` is looser than one above it.
- `route_tables`: validates the `[route."PATH"]` tables of a service.
- `named_tables`: checks that those kinds of tables have in common.
- `middleware_checks`: validates middleware options, and reads the files that they name.
- `template_checks`: checks the options beside a container template.
- `memory_checks`: rejects a `max-memory-restart` that cannot work.
- `upstream_checks`: validates the options of a service whose servers run elsewhere.
- `service_tables`: parses `[service.NAME]` tables and `LB_SERVICE_*` variables.
- `project_tables`: loads the services that `loadbalancer up` sends.
- `option_origins`: tracks where each value was set, for error messages.
- `routing_files`: reads ring files and policy files, and tries out a policy.
- `custom_ring`: loads custom hash rings, and simulates their request distribution.
"""
