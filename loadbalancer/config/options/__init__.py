"""Declares the options, in one model for each topic.

The modules, in reading order:

- `global_options`: the options of the whole load balancer, with their types, defaults, limits and help texts.
- `service_options`: the options of one service, declared in the same way.
- `routes`: the keys that say which requests a service receives.
- `replica`: the options from which a `ServiceSpec` is built.
- `process`: the options of a process type.
- `rollout`: the options that control how a new version is rolled out.
- `middleware`: the options of a service's middleware.
- `route_tables`: the options of one path of a service.
- `access_rules`: the traits of access controls, which say which of two values is stricter.
- `static`: the options for static files.
- `cron`: the options of a cron job.
- `data`: the options that keep and share a service's data.
- `uploaded`: what `up` sends in place of a project's paths.
"""
