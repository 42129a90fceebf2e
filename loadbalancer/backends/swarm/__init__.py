"""Swarm backend: an adapter that runs each replica as a single-task Docker Swarm service.

The modules, in reading order:

- `backend`: starts and stops instances.
- `factory`: builds the configuration of their services.
- `tracker`: connects an instance to its task.
- `adoption`: takes over the services of an earlier run.
- `service_spec`: service configuration and labels.
- `services`: creates, updates and removes services.
- `scheduler`: assigns the instances of all services to nodes.
- `placement`: ranks the nodes for a replica.
- `volume_records`: the configs that keep the users of a volume on its node.
- `local_volumes`: finds the local mounts, and writes those records.
- `overlaps`: finds the tasks that must end before an instance starts.
- `rebalancer`: moves replicas when nodes are drained or added.
- `poller`: polls the tasks and nodes for all services.
- `task_watcher`: detects task exits.
- `healthcheck`: runs the `HEALTHCHECK` of a new version, and finds the exits that it has caused.
- `task_streams`: relays the output of `loadbalancer run`.
- `peer_engines`: reaches the Docker Engines of the nodes that have a standby.
- `freezer`: pauses the containers on those nodes for a backup.
- `image_distribution`: keeps uploaded images there.
- `interactive_jobs`: runs the commands that have input or a terminal.
- `network`: finds the overlay network.
- `overlay`: finds the nodes that it does not reach.
- `image_and_secret_refs`: resolves images, secrets and configs.
- `config_leader_lock`: the leader lock, stored as a config.
- `own_task`: the task in which this load balancer runs.
- `state_storage`: reads and saves a desired state.
- `state_store`: the configs that hold its revisions.
- `client`: Engine API calls to a manager.
- `removal`: lists the parts of a fleet for `loadbalancer destroy`.
- `restore_placement`: chooses the nodes of restored volumes.
- `backup_driver`: the images, volumes, secrets and configs of a backup.
"""
