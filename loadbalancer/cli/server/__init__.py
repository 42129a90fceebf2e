"""Installs, upgrades and repairs the load balancer on a server, for `loadbalancer setup`.

- `release`: packs the sources of this installation.
- `plan`: decides what must change on a server.
- `shell`: runs `inspect.sh`, `check.sh` and `install.sh` there.
  The last two use the functions of `common.sh`.
"""
