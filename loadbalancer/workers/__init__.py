"""Multi-process serving (`--workers K`): a supervisor in the control plane, and K workers that serve clients.

Each worker runs a proxy server and has its own listening socket on the shared port (SO_REUSEPORT). The main
process runs the control plane and sends each worker the *rotation*, which is the list of replicas that
receive requests, whenever it changes. Workers report their counts every 0.1 s, and immediately when a replica
fails. The processes share no memory, with these consequences:

- `/rm` waits for the requests of all workers. The control plane records each upstream that a worker may use
  as a *lease*, which ends when the worker has no more requests or connections to that upstream.
- Limits are approximate. `--load-factor`, `--max-client-connections` and the retry budget apply per worker.
  `--queue-size` and `--max-connections` are divided among the workers and rounded up, and `--max-concurrency`
  is divided exactly. A shared counter would need a message per request.
- A pause applies to all workers. `/lb/pause` responds when every worker has acknowledged it, or after one
  second with a warning.
- Every listening socket always has a worker that accepts from it (`socket_assignment`). The kernel
  distributes connections over all sockets of the port, even unattended ones, and closing a socket would reset
  its connections.
- A worker that exits is restarted after 0.1 s, with exponential backoff up to 10 s.
- After one second without a report, another worker also accepts from a worker's socket, which is harmless if
  the worker is alive. After ten seconds, the worker is killed. A stall of the control plane itself adds only
  one check interval to these times.
- Manual certificates come from the control plane, even for workers that start later. Each worker reads
  automatic certificates (`--acme-email`) from the storage directory.
- If the control plane dies and the replicas outlive it, workers keep serving the last rotation until the
  successor's workers are ready, for up to a minute (`handoff`). Otherwise the workers exit with it.

In the control plane:

- `supervisor`: keeps the workers running.
- `handle`: starts, controls and monitors one worker.
- `upstream_leases`: tracks the upstreams that a worker may use, and applies its reports.
- `socket_assignment`: decides which worker accepts from which socket.

In a worker process:

- `worker`: the entry point, which serves clients.
- `rotation_follower`: applies rotations and reports counts.

In both:

- `messages`: the messages between the control plane and a worker.
- `http3_listener`: serves HTTP/3 on a port that other processes may share.
- `datagram_forwarder`: forwards an HTTP/3 datagram to the process that owns its connection.
- `handoff`: lets orphaned workers wait for the next control plane.
"""
