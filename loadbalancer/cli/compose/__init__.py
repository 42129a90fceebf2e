"""Deploys a Docker Compose project. The load balancer takes the place of its web service.

The modules, in reading order:

- `deployment`: plans `up`, and asks its questions.
- `execution`: carries the plan out.
- `retirement`: keeps the versions of a load balancer that Compose has removed.
- `description`: puts a plan into words.
"""
