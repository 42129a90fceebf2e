"""Reads a Compose project's files and containers, and plans what `up` does with each service.

The modules, in reading order:

- `project`: finds a project, and runs Docker Compose on it.
- `files`: reads its files as text, and checks their size and depth.
- `choices`: the services and options that `up` remembers.
- `model`: queries on the output of `docker compose config`.
- `selection`: which services are web services, and which are workers.
- `settings`: reads `x-loadbalancer`.
- `limits`: refuses the keys that cannot work with replicas.
- `plan`: the order of the steps, and the options of each process.
- `observed`: the project's containers and saved state on the engine.
- `ports`: the HTTP port of a web service, and its other ports.
- `definitions`: the Compose services that `up` adds.
- `tables`: turns a plan into a service's table, as in `lb.toml`.
- `image`: builds the load balancer's image from the installed package.
"""
