"""Replica lifecycle management, built as a desired state with a reconcile loop.

A *fleet* is all that one load balancer and its standbys manage, and `--fleet` names it. This package manages
it one *pool* at a time: the replicas of one service.

A `failure` is the error that ended an operation or an instance. A `problem` is a message about a current
condition that may clear. A `reason` explains an event, whether good or bad.

The modules, in reading order:

- `core`: the class `ReplicaPool`, whose commands and queries other packages call. It wires the parts
  together.
- `command_queue`: makes a command wait for the earlier ones on whose outcome it depends.
- `replica_manager`: adds and removes replicas, for `/add`, `/rm` and scaling.
- `worker_updater`: keeps the workers at their desired counts.
- `replica_handover`: adopts the replicas at startup, and lets them go at shutdown.
- `replica_restarter`: restarts one replica.
- `unattended_restarts`: restarts that nobody has ordered, and that therefore wait for work.
- `model`: the types that a pool and the backends share.
- `rules`: the decisions about health, names and scaling. `rules.health` shows how a replica is judged.
- `state`: the desired state and its persistence.
- `reconcile`: starts and stops instances to match the desired state.
- `health`: active and passive health checks.
- `replica_count`: applies the configured replica count.
- `member_planner`: computes which members that count adds and removes.
- `autoscaler`: adjusts the replica count to the load.
- `scale_down_check`: keeps the autoscaler from removing a container that has data.
- `single_writers`: refuses a second replica beside one that must run alone.
- `pause`: pauses requests and controls maintenance mode.
- `freeze`: stops all programs for a moment, so that their files can be copied.
- `api_views`: describes a pool in the types of the admin API.
- `resize_log`: logs the outcome of `/add` and `/rm`.
- `ring_history`: remembers the latest changes of the hash ring.
- `member_list_announcer`: sends the member list to each replica.
- `resource_usage`: measures the memory and CPU of replicas on demand.
"""
