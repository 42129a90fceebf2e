"""Configuration schema: immutable, validated models of the options, services and replicas.

The modules, in reading order:

- `global_options`: the options of the whole load balancer, with their types, defaults, limits and help texts.
- `service_options`: the options of one service, declared in the same way.
- `settings`: `Settings`, which combines the two, and the names of their flags and variables.
- `key_spelling`: writes the flags in a message as the keys of a file.
- `defaults`: the defaults and names that the client commands share with the server.
- `option_types`: validated types for option values.
- `option_traits`: the traits with which a declaration says how its option is treated.
- `key_kinds`: sorts the options by what a rollback does to them.
- `access_rules`: the traits of access controls, which say which of two values is stricter.
- `access_controls`: extracts and compares the access controls of a service.
- `services`: the complete configuration: global options, services and their routes.
- `dependencies`: checks and orders the dependencies between services.
- `rollout_options`: the options that control how a new version is rolled out.
- `data_paths`: the syntax of `persist`, `disposable` and `renamed-from`.
- `data_options`: the options that keep and share a service's data.
- `mounts`: tells which data a volume mount refers to.
- `admin_paths`: recognizes the paths of the admin API.
- `service_spec`: `ServiceSpec` and `ServiceVersion`, which describe what a replica runs.
- `request_settings`: the routes and options with which the proxy treats a version's requests.
- `image_record`: the ID, content digest and origin of a version's image.
- `replica_options`: the options from which a `ServiceSpec` is built.
- `version_options`: the options that a `ServiceSpec` stores as they were given.
- `process_options`: the options of a process type.
- `container_template`: the inspect data of a container, from which replicas are cloned.
- `static_options`: the options for static files.
- `uploaded_options`: what `up` sends in place of a project's paths.
- `secret_paths`: finds the secret files that a configuration names.
- `published_directories`: keeps `apply` from publishing a directory of the server by mistake.
- `upstream_options`: the options of a service whose servers run elsewhere.
- `command_line`: finds what a command line expects of a shell.
- `procfile`: parses a Procfile, and merges it into a `ServiceSpec`.
- `cron_options`: the options of a cron job.
- `cron_schedule`: evaluates cron schedules.
- `middleware_options`: the options of a service's middleware.
- `htpasswd`: parses and generates htpasswd entries for basic auth.
- `validators`: validates values in the syntax of `docker run`.
- `ulimits`: parses the values of `--ulimit`.
- `env_file`: parses environment files as Docker Compose does.
- `text_file`: decodes user-supplied text files.
"""
