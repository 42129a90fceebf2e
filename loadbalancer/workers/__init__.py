"""Workers: processes that serve clients, which the control plane starts and directs (`--workers K`).

Each of K processes has a fast lane and a listening socket of its own on the one port (SO_REUSEPORT). The
first process keeps the control plane. It sends each worker the rotation whenever that changes. Each
reports its counts, at once when a replica fails, otherwise every 0.1 s. They share no memory. What
follows:

- `/rm` waits for the requests of all workers. A worker holds a lease of each upstream until it has
  neither a request nor a connection there.
- Bounds hold approximately. `--load-factor`, `--max-client-connections` and the retry budget are each
  worker's own. `--queue-size` and `--max-connections` are shared out, rounded up, and `--max-concurrency`
  exactly: a common count would need a message for each request.
- A pause holds in all workers. `/lb/pause` answers when each has reported that it obeys, or after a
  second with a warning.
- Every listening socket has a worker that accepts from it (`sharing`). The kernel spreads new connections
  over all sockets of the port, also over those without a worker, and to close one would reset its
  connections.
- A worker that ends starts again, after 0.1 s, then after pauses that double up to 10 s.
- A worker that is silent shares its socket after one second, which costs nothing if it lives, and is
  killed after ten. If the control plane itself was stuck, this counts as one tick.
- A certificate of the user comes from the control plane, also for workers that start later. Those of
  `--acme-email` are in a folder that each worker reads.
- The control plane may be dead. If replicas are containers, workers go on with the last rotation until
  the workers of its successor serve, for a minute at most (`succession`). Replicas that are processes end
  with it, and so do the workers.

In the control plane:

- `supervisor`: keeps the workers running.
- `handle`: on one worker process.
- `leases`: the upstreams that a worker may use, and its counts of them.
- `sharing`: which worker accepts from which socket.

In a worker process:

- `worker`: serves clients.
- `follower`: its picture of the fleet.
- `post`: brings a datagram of HTTP/3 to the worker that has its connection.

In both:

- `messages`: what they tell each other.
- `succession`: how workers whose control plane was killed find its successor.
"""
