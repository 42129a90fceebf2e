"""The leader's control plane: a reconciliation loop that drives all services to their desired state.

The modules, in reading order:

- `control`: the commands that the admin routes call.
- `config_commands`: carries out `apply`, `up` and `down`.
- `rollback_commands`: carries out `rollback`.
- `forgetting`: carries out `forget`.
- `planner`: collects what a plan and its checks need to know, for every way to change a service.
- `data_facts`: looks at a service's folders and volumes.
- `container_facts`: looks into the containers that a command would remove.
- `service_manager`: the loop that runs a controller for each service.
- `service_controller`: owns one `Service`, and passes changed options to it.
- `route_publisher`: assigns the routes, and gives the proxy the settings in effect.
- `service_settings`: turns a stored entry into the settings of the proxy and the pool.
- `group_members`: observes how far each service of a change to several services has got.
- `dependencies`: what a service waits for, and which services it must outlive.
- `deployed_default`: keeps an application that has replaced the sample in the service `default`.
- `ended_work`: remembers the workers that were killed, and the jobs that were cancelled.
- `memory_waits`: finds the work for which a memory restart waits.
- `memory_restarts`: restarts the replicas that exceed `max-memory-restart`.
- `unsafe_entries`: finds the unsafe settings of stored services, and of the edits at a start or SIGHUP.
- `working_directory`: keeps a stored service from getting the files of another directory.
- `htpasswd_reload`: reloads the htpasswd files of applied services.
- `state_upgrade`: commits the upgrade of an earlier release's state, and reverts it.
- `earlier_state`: the copy of that state.
- `process_context`: the state that a load balancer has both as leader and as standby.
"""
