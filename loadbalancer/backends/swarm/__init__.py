"""Swarm backend: an adapter that runs each replica as a single-task Docker Swarm service.

The modules, in reading order:

- `backend`: starts, stops and adopts instances.
- `service_spec`: service configuration and labels.
- `services`: creates, updates and removes services.
- `placement`: chooses a node for each replica.
- `rebalancer`: moves replicas when nodes are drained or added.
- `task_watcher`: detects task exits by polling.
- `task_streams`: relays the output of `loadbalancer run`.
- `network`: finds the overlay network.
- `image_and_secret_refs`: resolves images, secrets and configs.
- `config_leader_lock`: the leader lock, stored as a config.
- `state_store`: the desired state, stored as configs.
- `client`: Engine API calls to a manager.
- `removal`: lists the parts of a fleet for `loadbalancer destroy`.
"""
