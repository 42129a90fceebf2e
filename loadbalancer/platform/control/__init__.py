"""The leader's control plane: a reconciliation loop that drives all services to their desired state.

The modules, in reading order:

- `control`: the commands that the admin routes call.
- `htpasswd_reload`: reloads the htpasswd files of applied services.
- `group_members`: observes how far each service of such a change has got.
- `data_checks`: looks at a service's folders for the facts that `data_notes` needs.
- `config_commands`: carries out `apply`, `up` and `down`.
- `rollback_commands`: carries out `rollback`.
- `service_manager`: the loop that runs a controller for each service and assigns the routes.
- `route_publisher`: gives the proxy the routes and the settings in effect.
- `service_controller`: manages one service's replicas, and applies option changes to them.
- `dependencies`: what a service waits for, and which services it must outlive.
- `service_settings`: turns a stored entry into the settings of the proxy and the fleet.
- `process_context`: the state that a load balancer has both as leader and as standby.
"""
