"""Declares the options, in one model for each topic.

The modules, in reading order:

- `global_options`: the options of the whole load balancer, with their types, defaults, limits and help texts.
- `service_options`: the options of one service, which consist of the next four kinds.
- `program`: what a service runs. It includes `replica`, `static` and `uploaded`.
- `requests`: how the proxy treats its requests. It includes `middleware`.
- `operation`: how it is scaled, watched and deployed. It includes `rollout`.
- `data`: how its data is kept and shared.
- `group`: the base class of the options that are stored together.
- `routes`: the keys that say which requests a service receives.
- `replica`: how a replica is run, as in `docker run`.
- `static`: the options for static files.
- `uploaded`: what `up` sends in place of a project's paths.
- `process`: the options of a process type.
- `cron`: the options of a cron job.
- `middleware`: the options of a service's middleware.
- `route_tables`: the options of one path of a service.
- `access_rules`: the traits of access controls, which say which of two values is stricter.
- `rollout`: the options that control how a new version is rolled out.
"""
