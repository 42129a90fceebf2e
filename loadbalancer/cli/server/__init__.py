"""Installs, upgrades and repairs the load balancer on a server, for `loadbalancer setup`.

- `release`: packs the sources of this installation.
- `plan`: decides what must change on a server.
- `shell`: runs `inspect.sh`, `check.sh`, `install.sh` and `status.sh` there.
  The last three use the functions of `common.sh`.

Each release gets its own virtual environment behind one link, so a failed upgrade only has to move the link
back. The environment uses the system's Python, because a private copy would get no security updates. The
options are in a file instead of the systemd unit, because a hot restart rereads only the file.
"""
