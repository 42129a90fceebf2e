"""Deploys a Docker Compose project. The load balancer takes the place of its web service.

The modules, in reading order:

- `deployment`: plans `up`, and asks its questions.
- `execution`: carries the plan out.
- `shared_change`: makes several web services change as one.
- `fingerprint`: whether the project is as the previous `up` has left it.
- `dependencies`: starts the services that a deployment needs, and waits for them.
- `templates`: the containers from which replicas are cloned.
- `transaction`: replaces containers, and restores them after a failure.
- `successor`: creates the load balancer's container beside the one that it replaces.
- `removal`: the steps of `down`.
- `project`: finds a project, and runs Docker Compose on it.
- `choices`: the services and options that `up` remembers.
- `model`: queries on the output of `docker compose config`.
- `selection`: which services are web services, and which are workers.
- `settings`: reads `x-loadbalancer`.
- `limits`: refuses the keys that cannot work with replicas.
- `networks`: refuses an edit of a network that is in use.
- `builds`: builds the project's images, and keeps the IDs of unchanged ones.
- `plan`: the order of the steps, and the options of each process.
- `observed`: the project's containers and saved state on the engine.
- `identity`: compares the project's name and options with those that it runs with.
- `comparison`: compares mounts, networks and replica counts.
- `discarded_files`: the files that are lost with a container, also in `deploy` and `rollback`.
- `mounts`: describes the mounts of services and containers in the same terms.
- `orphans`: the containers of services that the files no longer have.
- `host_ports`: refuses a port that is taken.
- `shared_ports`: puts a project behind ports 80 and 443 of a server from `setup`.
- `upgrades`: whether the load balancer's container stays.
- `restarts`: the services that need a restart although they are unchanged.
- `ports`: the HTTP port of a web service, and its other ports.
- `replicas`: the anonymous volumes and the labels that replicas take over from Compose.
- `retirement`: keeps the versions of a load balancer that Compose has removed.
- `description`: puts a plan into words.
- `definitions`: the Compose services that `up` adds.
- `tables`: turns a plan into a service's table, as in `lb.toml`.
- `image`: builds the load balancer's image from the installed package.
- `connection`: finds the load balancer of a project.
"""
