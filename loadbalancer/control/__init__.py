"""The leader's control plane: a reconciliation loop that drives all services to their desired state.

The modules, in reading order:

- `desired_state`: the immutable desired state of all services, and its updates. No I/O.
- `htpasswd_reload`: reloads the htpasswd files of applied services.
- `change_status`: derives the status of a service's change from the stored state. No I/O.
- `routes`: decides which service has each route. No I/O.
- `change_groups`: makes a change to several services succeed or fail as one. No I/O.
- `group_members`: observes how far each service of such a change has got.
- `data_checks`: looks at a service's folders for the facts that `data_notes` needs.
- `data_notes`: finds the steps of a plan that would detach or share data.
- `renaming`: decides about `renamed-from`, and recognizes a renamed service. No I/O.
- `projects`: decides which services are wanted when a project changes its own. No I/O.
- `change_plan`: turns the stored state and a change request into a plan. No I/O.
- `config_commands`: carries out `apply`, `up` and `down`.
- `rollback_plan`: finds a project's last change, and what each service does to undo it. No I/O.
- `rollback_commands`: carries out `rollback`.
- `control_plane`: reloads configurations and serves the admin API for one leadership term.
- `former_fleet`: finds the state that a sample service saved before it had a fleet of its own.
- `service_manager`: the loop that runs a controller for each service and assigns the routes.
- `route_publisher`: gives the proxy the routes and the settings in effect.
- `service_controller`: manages one service's replicas, and applies option changes to them.
- `dependencies`: what a service waits for, and which services it must outlive.
- `service_settings`: turns a stored entry into the settings of the proxy and the fleet.
- `process_context`: the state that a load balancer has both as leader and as standby.
- `failure_causes`: codes for why a configuration was not applied.
- `stop_timeout`: extends systemd's stop timeout during a shutdown.
- `backup`: describes the services for a backup, and streams their code.
- `restore`: restores a backup.
- `certificate_backup`: copies certificates into a backup and back.
"""
