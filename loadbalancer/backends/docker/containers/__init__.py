"""Configures, names and watches the containers of replicas.

The modules, in reading order:

- `factory`: creates the container of an instance.
- `config`: container configuration and labels.
- `names`: container naming.
- `tracker`: connects an instance to its container.
- `adoption`: takes over the containers of an earlier run.
- `watcher`: detects container exits and their causes.
- `events`: parses engine events.
- `healthcheck`: evaluates `HEALTHCHECK` results.
- `health_command`: runs the health command of a worker.
- `template_config`: container configuration from a container template.
- `template_readiness`: the protocol check and the `healthcheck` of such a container.
- `freezer`: pauses containers while their files are copied.
- `stats`: reads the memory and CPU counters of containers.
- `log_limits`: default log rotation options.
- `ulimits`: the resource limits of a container.
- `engine_defaults`: detects the engine's log configuration and its limit of open files.
- `suspended_containers`: starts a replica's stopped container again.
- `kept_containers`: keeps the containers that have left their replicas.
- `failed_start_cleanup`: removes the leftovers of failed starts.
"""
