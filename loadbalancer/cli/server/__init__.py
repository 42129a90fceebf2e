"""Installs and upgrades the load balancer on a server, for `loadbalancer setup`.

- `release`: packs the sources of this installation.
- `plan`: decides what must change on a server.
- `shell`: runs `inspect.sh` and `install.sh` there.
"""
