"""Active-standby failover (`--standby`): one load balancer manages the replicas, and all serve clients.

**Leader election.** The Docker Engine stores a leader lock for each fleet: a register that changes only by
compare-and-swap. On a single engine, it consists of numbered volumes that can each be created only once; in a
Swarm, it is a config. The engine is the arbiter because a load balancer that cannot reach it cannot change
replicas either.

A lock alone is not enough, because a frozen process does not notice that time has passed. The lock is
therefore a lease in the sense of Gray and Cheriton (1989, https://doi.org/10.1145/74850.74870). The leader
renews it by reading, since renewing by writing would cost the engine a disk write every second. `election`
has the rules. Every engine request other than GET is fenced by a lease check. One gap remains: a request that
passes the check and is then delayed beyond the lease still takes effect. It can add or remove one container,
which the new leader detects.

    the leader                  detected by                                 successor's first change
    is killed                   a broken connection; the engine confirms    immediately
    is frozen                   2 s without a message                       1.25 s later
    receives SIGTERM            its request for a successor, for up to 5 s  1.25 s later
    is cut off, in a Swarm      a third node responds, but not its own      1.25 s later
    is otherwise unreachable    nothing: the fault may be the standby's

**Replica state.** A standby receives the same messages from the leader as a proxy process does, because the
engine does not know which replicas are ready, ejected or draining. All load balancers therefore have the same
ring, `/rm` waits for all of their requests, a pause applies to all of them, and autoscaling counts all of
their requests. Load limits apply to each load balancer separately. While there is no leader, a standby keeps
the last rotation and removes replicas that refuse connections. A new leader discovers the replicas through
the engine, as does a standby that cannot reach the leader.

**Admin API.** The leader handles admin requests. A standby forwards them (`admin_proxy`), except `/lb/health`
and `/lb/metrics`. Each load balancer listens on a separate peer port for this, where requests must present
the key stored in the leader lock. If the leader is lost while it handles a change, the request is not retried
and the response is 502.

The modules, in reading order:

- `election`: the leader election state machine. No I/O.
- `failover`: runs the election and switches between the roles.
- `messages`: the messages between the leader and a standby.
- `peer_server`: authenticates and routes all requests on the peer port.
- `leader_server`: sends the replicas in rotation to the standbys, and receives their reports.
- `earlier_standbys`: what a standby of an earlier release gets instead.
- `rotation_client`: the other end of that connection, which a hot restart uses too.
- `leader_client`: extends that client with what the election needs.
- `static_files`: copies the static files that the leader serves.
- `engine_tunnel`: gives the leader of a Swarm access to the Docker Engine of each standby.
- `fallback_discovery`: finds replicas through the engine while the leader is unreachable.
- `admin_proxy`: forwards admin requests to the leader.
- `local_admin`: the admin routes that a standby handles itself.
- `certificates`: decides which load balancer orders certificates, and shares them.
- `certificate_messages`: the encrypted messages that carry certificates and challenges.
- `certificate_server`: the leader's end of the connection for certificates.
- `certificate_client`: the standby's end of that connection.
"""
