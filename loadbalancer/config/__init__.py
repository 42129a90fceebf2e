"""Configuration schema: immutable, validated models of the options, services and replicas.

The modules, in reading order:

- `settings`: `Settings`, which combines the models in `options`, and the names of their flags and variables.
- `services`: the complete configuration: global options, services and their routes.
- `service_config`: `ServiceConfig`, the one value that describes a service.
- `diff`: compares two of them.
- `service_spec`: `ServiceSpec` and `ServiceVersion`, which describe what a replica runs.
- `request_settings`: the routes and options with which the proxy treats a version's requests.
- `notices`: warnings about valid settings that do not do what they seem to do.
- `route_owners`: the rule that chooses the service for a request.
- `sticky_cookies`: warns of services that overwrite each other's sticky cookie.
- `raw_options`: gives access to single options in a table that has not been validated.
- `key_spelling`: writes the flags in a message as the keys of a file.
- `access_controls`: extracts and compares the access controls of a service.
- `shadowed_routes`: finds the keys of route tables whose requests go to another service.
- `unsafe_settings`: finds the settings for which a new configuration is refused, but not a stored one.
- `ineffective_controls`: finds the values that leave open what they seem to protect.
- `static_data`: finds the directories of `static` that hold data, such as uploads.
- `stored_routes`: reads route tables in their JSON form.
- `dependencies`: checks and orders the dependencies between services.
- `admin_paths`: recognizes the paths of the admin API.
- `token_files`: stores a generated admin token, and finds it for a command.
- `image_record`: the ID, content digest and origin of a version's image.
- `version_options`: the options that a `ServiceSpec` stores as they were given.
- `container_template`: the inspect data of a container, from which replicas are cloned.
- `secret_paths`: finds the secret files that a configuration names.
- `published_directories`: keeps `apply` from publishing a directory of the server by mistake.
- `upstream_options`: the options of a service whose servers run elsewhere.
- `sample_names`: the sample services, with their fleets and volumes.
- `commands`: gives a shell to each command of a service that needs one.
- `procfile`: parses a Procfile, and merges it into a `ServiceSpec`.
"""
