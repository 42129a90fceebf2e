"""Compares a Compose project with what runs, before `up` changes anything.

The modules, in reading order:

- `networks`: refuses an edit of a network that is in use.
- `identity`: compares the project's name and options with those that it runs with.
- `comparison`: compares mounts, networks and replica counts.
- `discarded_files`: the files that are lost with a container.
- `access`: the access controls that are lost through `down`.
- `mounts`: describes the mounts of services and containers in the same terms.
- `orphans`: the containers of services that the files no longer have.
- `unused_sections`: the `x-loadbalancer` sections that have no effect.
- `side_effects`: the keys of that section that act otherwise than in an `lb.toml`.
- `host_ports`: refuses a port that is taken.
- `upgrades`: whether the load balancer's container stays.
- `restarts`: the services that need a restart although they are unchanged.
"""
