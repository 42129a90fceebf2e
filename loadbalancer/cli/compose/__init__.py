"""Deploys a Docker Compose project. The load balancer takes the place of its web service.

`reading` turns the project into a plan, `checks` compares that with what runs, and `steps` has the changes.

The modules, in reading order:

- `deployment`: plans `up`, and asks its questions.
- `execution`: carries the plan out.
- `retirement`: keeps the versions of a load balancer that Compose has removed.
- `description`: puts a plan into words.
"""
