"""Multi-process serving (`--workers K`): a supervisor in the control plane, and K proxy processes that serve
clients.

The names in this package say `Worker` after the option. They have nothing to do with the workers of a process
type, which are background replicas.

Each proxy process runs a proxy server and has its own listening socket on the shared port (SO_REUSEPORT). The
main process runs the control plane and sends each proxy process the *rotation*, which is the list of replicas
that receive requests, whenever it changes. Proxy processes report their counts every 0.1 s, and immediately
when a replica fails. The processes share no memory, with these consequences:

- `/rm` waits for the requests of all proxy processes. The control plane records each upstream that a proxy
  process may use as a *lease*, which ends when the process has no more requests or connections to that
  upstream.
- Limits are approximate. `--load-factor`, `--max-client-connections` and the retry budget apply per proxy
  process. `--queue-size` and `--max-connections` are divided among the processes and rounded up, and
  `--max-concurrency` is divided exactly. A shared counter would need a message per request.
- A pause applies to all proxy processes. `/lb/pause` responds when every proxy process has acknowledged it,
  or after one second with a warning.
- Every listening socket always has a proxy process that accepts from it (`socket_assignment`). The kernel
  distributes connections over all sockets of the port, even unattended ones, and closing a socket would reset
  its connections.
- A proxy process that exits is restarted after 0.1 s, with exponential backoff up to 10 s.
- If a proxy process sends no report for one second, another one also accepts from its socket, which is
  harmless. After ten seconds, the silent process is killed. A stall of the control plane itself adds only one
  check interval to these times.
- Manual certificates come from the control plane, even for proxy processes that start later. Each process
  reads automatic certificates (`--acme-email`) from the storage directory.
- If the control plane dies and the replicas outlive it, proxy processes keep serving the last rotation until
  the successor's proxy processes are ready, for up to a minute (`handoff`). Otherwise the processes exit with
  it.

In the control plane:

- `supervisor`: keeps the proxy processes running.
- `handle`: starts, controls and monitors one proxy process.
- `upstream_leases`: tracks the upstreams that a proxy process may use, and applies its reports.
- `socket_assignment`: decides which proxy process accepts from which socket.

In a proxy process:

- `worker`: the entry point, which serves clients.
- `rotation_follower`: applies rotations and reports counts.

In both:

- `messages`: the messages between the control plane and a proxy process.
- `http3_listener`: serves HTTP/3 on a port that other processes may share.
- `datagram_forwarder`: forwards an HTTP/3 datagram to the process that owns its connection.
- `handoff`: lets orphaned proxy processes wait for the next control plane.
"""
