"""Deploys a Docker Compose project. The load balancer takes the place of its web service.

`reading` turns the project into a plan, `checks` compares that with what runs, and `steps` has the changes.

This is a command of its own, because `docker compose up` could not report a rollback. It would also need
`replicas: 0` on the web service, which leaves no container to clone. A Compose `provider` would not work
either: Compose 2.26 rejects that key, and 5.5 does not give a provider the service's definition.

The modules, in reading order:

- `deployment`: plans `up`, and asks its questions.
- `execution`: carries the plan out.
- `retirement`: keeps the versions of a load balancer that Compose has removed.
- `description`: puts a plan into words.
"""
