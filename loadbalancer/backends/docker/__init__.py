"""Docker backend: an adapter that runs replicas as containers on one Docker Engine.

The modules, in reading order:

- `backend`: starts, stops and adopts containers.
- `client`: the Engine API client, with timeouts and readable errors.
- `api_errors`: maps engine errors to the option that caused them.
- `container_config`: container configuration and labels.
- `template_config`: container configuration from a container template.
- `template_readiness`: the protocol check and the `healthcheck` of such a container.
- `container_names`: container naming.
- `logs`: reads container logs line by line.
- `log_feed`: follows a log with its timestamps, for the log archive.
- `stats`: reads the memory and CPU counters of containers.
- `job_streams`: attaches to the standard streams of a job.
- `exec_streams`: runs a command inside a replica's container.
- `log_limits`: default log rotation options.
- `ulimits`: the resource limits of a container.
- `engine_defaults`: detects the engine's log configuration and its limit of open files.
- `images`: resolves, pulls and retains images.
- `image_files`: copies files out of an image.
- `image_loader`: loads uploaded images into the engine.
- `registry_auth`: registry credentials from `docker login`.
- `network`: finds or creates the replica network.
- `compose_volume_names`: resolves volume names in a Compose project.
- `anonymous_volumes`: passes a replica's anonymous volumes to its next container.
- `volume_copy`: copies anonymous volumes to the container that replaces the load balancer.
- `writable_layer`: copies a replica's other files to that container.
- `suspended_containers`: keeps the stopped containers of a Compose project for their next start.
- `own_container`: the load balancer's own container.
- `compose_labels`: the labels that Docker Compose sets.
- `container_watcher`: detects container exits and their causes.
- `events`: parses engine events.
- `health_command`: runs the health command of a worker.
- `healthcheck`: evaluates `HEALTHCHECK` results.
- `failed_start_cleanup`: removes the leftovers of failed starts.
- `leader_lock`: the leader lock interface.
- `volume_leader_lock`: the leader lock on a single engine.
- `state_store`: persists the desired state in the engine.
- `state_copy`: a copy of a Compose project's state that survives a prune.
- `legacy_state`: migrates state saved before release 1.0.
- `removal`: lists the parts of a fleet for `loadbalancer destroy`.
- `backup_driver`: exports images and finds volumes for a backup.
"""
