"""The steps with which `up` and `down` change a Compose project.

The modules, in reading order:

- `shared_change`: makes several web services change as one.
- `fingerprint`: whether the project is as the previous `up` has left it.
- `dependencies`: starts the services that a deployment needs, and waits for them.
- `templates`: the containers from which replicas are cloned.
- `transaction`: replaces containers, and restores them after a failure.
- `successor`: creates the load balancer's container beside the one that it replaces.
- `removal`: the steps of `down`.
- `builds`: builds the project's images, and keeps the IDs of unchanged ones.
- `shared_ports`: puts a project behind ports 80 and 443 of a server from `setup`.
- `replicas`: the anonymous volumes and the labels that replicas take over from Compose.
"""
