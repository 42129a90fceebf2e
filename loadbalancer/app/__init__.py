"""Assembles the program from the core and the platform, runs it and shuts it down.

The modules, in reading order:

- `main`: builds the components from the settings, runs them and shuts them down.
- `admin_token`: gives the admin API its token.
- `control_session`: imports the chosen backend, and opens its session.
- `process_session`: builds the control plane of the process backend.
- `container_session`: builds the control plane and failover for Docker and Swarm.
- `docker_session`: supplies the Docker backend to it.
- `swarm_session`: supplies the Swarm backend to it.
- `frontend`: runs the proxy on the listening sockets, in this process or in proxy processes.
- `control_plane`: connects the services, their commands and the admin API for one leadership term.
- `config_merger`: merges the configuration into the saved state, at the start and at each reload.
- `upgrade_obstacles`: whether whatever has started this process may still return to the earlier release.
- `start_result`: tells the container's health check whether the start has succeeded.
- `container_health_check`: the `HEALTHCHECK` of the image.
- `stop_timeout`: extends systemd's stop timeout during a shutdown.
"""
