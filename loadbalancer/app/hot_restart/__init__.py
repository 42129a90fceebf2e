"""Hot restart: replaces the running load balancer with the installed one, without closing its ports.

    old process                                      new process
    waits until nothing is being changed
    starts the program with its listening sockets ─► imports, reads its options, loads the certificates
                                                  ◄─ `Prepared`
    closes its control plane, keeping the replicas
                                       `Released` ─► starts as after any restart, and adopts the replicas
                                                  ◄─ `Serving`
    stops accepting, and drains       `Committed` ─►
    ends the streams of stopping replicas         ◄─ `DrainUpdate`

There is never more than one control plane. While there is none, the old proxy keeps the last rotation, and
admin requests wait. If the new process fails before `Committed`, it leaves the replicas running, and the old
process opens a new control plane.

From `Released` until it exits, the old process sends a `RequestReport` whenever the requests have changed
that it has routed by that last rotation.

While it drains, the old process is a client of the new one's `platform.standby.peer_server`: it follows the
rotation and forwards admin requests. The two processes may be of different releases, so the messages only
ever grow.

A service manager, a container or a shell waits for the process ID that it has started. That first process
therefore stays, as a small `relay` for signals and the exit status.

The modules, in reading order:

- `lifecycle`: puts the following parts together for one process.
- `restarter`: the old process's side.
- `predecessor`: the new process's side.
- `release_check`: refuses an old process whose release is too old.
- `control_switch`: closes and reopens the control plane, and directs admin requests meanwhile.
- `open_requests`: tells the new control plane about the requests of the previous one.
- `messages`: the messages between the two processes.
- `inheritance`: the descriptors that the new process inherits.
- `relay`: what remains of the first process.
- `endpoint`: serves `POST /lb/hot-restart`.
"""
