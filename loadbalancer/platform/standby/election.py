"""Leader election: a state machine without I/O, of which each load balancer runs one.

                      lock acquired                  the previous leader's lease has expired
    standby ───────────────────────────► chosen ───────────────────────────────────────────► active
       ▲                                    │                                                   │
       └────────────────────────────────────┴──────────── another holds the lock ◄──────────────┘

The leader lock (`backends.docker.state.leader_lock`) decides which load balancer becomes the leader, but a
load balancer that was frozen may wrongly assume that it still holds the lock. The leader may therefore change
replicas only for `LEASE_SECONDS` after the start of a read that confirmed that it holds the lock. A load
balancer that takes the lock from a leader that may still be running waits until this time has passed. Clocks
need not be synchronized; they only have to run at about the same rate. This is the lease of Gray and Cheriton
(1989), renewed by reading.

In a Swarm, silence may also mean that the standby's own network has failed, and it would then make a bad
leader. It therefore needs evidence that the fault is the leader's: that address still responds, so the
program hangs; or a third node responds while the leader's does not. A leader never steps down because it
hears nobody.
"""

import math
from dataclasses import dataclass
from enum import StrEnum

from loadbalancer.backends.docker.state.leader_lock import LeaderProbe, LockHolder

LEASE_SECONDS = 1.0
"""How long the leader may change replicas after it has confirmed that it holds the leader lock. The time is
measured from the start of the read that confirmed it.
"""

TAKEOVER_GRACE_SECONDS = 1.25
"""How long a load balancer waits after acquiring the leader lock before it changes any replica. The margin
over `LEASE_SECONDS` allows for clock drift and for the previous leader's Docker Engine requests that are
still in flight.
"""

LEADER_TIMEOUT_SECONDS = 2.0
"""How long the leader may go without sending a message before a standby considers it frozen and takes over.
"""

PROBE_AFTER_SECONDS = 1.0
"""After this much silence, a standby in a Swarm starts to probe the network."""

CUT_OFF_PROBES = 2
"""How many probes in a row must show that the leader is cut off. After a failure of the whole network, the
nodes do not all return at the same moment.
"""

STABLE_LEADER_SECONDS = 30.0
"""How long a load balancer that has replaced a cut-off leader must hear another one before it does so again.
If only the link between two nodes is broken, each of them finds the other one cut off.
"""


class ElectionRole(StrEnum):
    """The role of a load balancer in the election."""

    STANDBY = "standby"
    """Serves clients but does not manage replicas."""
    CHOSEN = "chosen"
    """Holds the leader lock, but may not manage replicas until the previous leader's lease has expired."""
    ACTIVE = "active"
    """Serves clients and manages the replicas."""


@dataclass(frozen=True, slots=True)
class AcquireLock:
    """The result of `LeaderElection.step` that tells the caller to try to acquire the leader lock.

    Args:
        previous_holder: The load balancer to take the lock from, or None if the lock is free.
    """

    previous_holder: LockHolder | None


class LeaderElection:
    """The state machine that decides when this load balancer acquires the leader lock, and when it may act as
    leader.

    All times are seconds on this load balancer's monotonic clock.

    Args:
        identity: Identifies this load balancer in the leader lock.
        needs_evidence: Whether a takeover from a silent leader depends on `record_probe`, as in a Swarm.
    """

    def __init__(self, identity: LockHolder, *, needs_evidence: bool = False) -> None:
        self._identity = identity
        self._needs_evidence = needs_evidence
        self.role = ElectionRole.STANDBY
        self.holder: LockHolder | None = None
        """The load balancer that held the leader lock when it was last read, or None if the lock was free."""
        self.is_candidate = True
        """Whether this load balancer is willing to become the leader. This is false once it is shutting down.
        """

        self._is_holder_known = False
        self._confirmed_at = -math.inf
        """The start time of the last read which confirmed that this load balancer holds the leader lock."""
        self._active_at = math.inf
        """The time at which this load balancer, having acquired the leader lock, may start to manage
        replicas.
        """

        self._silent_seconds = 0.0
        self._was_reached = False
        """Whether the current leader has ever accepted a connection from this load balancer. If it has not,
        the absence of messages from it may be due to a network failure.
        """
        self._is_holder_resigning = False
        """Whether the current leader has asked a standby to take over."""

        self.network_problem = ""
        """Why the last probe of the current leader's address failed, unless it has been heard since."""
        self._responds_despite_silence = False
        """Whether that address has responded to a probe after `LEADER_TIMEOUT_SECONDS` of silence."""
        self._cut_off_probes = 0
        self._may_replace_cut_off = True
        """See `STABLE_LEADER_SECONDS`."""
        self._heard_since = math.inf
        """The time since which the current leader has been heard without a long silence."""

        self._is_holder_gone = True
        """Whether the load balancer that last held the leader lock is known to have stopped changing
        replicas.
        """
        self._free_at = -math.inf
        """The earliest time at which a standby may acquire the leader lock after the lock was deleted. The
        delay lets the leader reacquire the lock first. This matters because `docker volume prune` also
        deletes the saved desired state, which then exists only in the leader's memory.
        """

    # Queries

    def has_lease(self, now: float) -> bool:
        """Return whether this load balancer may change replicas now."""
        return self.role is ElectionRole.ACTIVE and now < self._confirmed_at + LEASE_SECONDS

    @property
    def wants_probe(self) -> bool:
        """Whether the caller should probe the network to the leader, and call `record_probe`."""
        is_silent = not self._was_reached or self._silent_seconds >= PROBE_AFTER_SECONDS
        return self._needs_evidence and is_silent

    def step(self, now: float) -> AcquireLock | None:
        """Advance the election. Return `AcquireLock` if the caller should now try to acquire the leader lock,
        otherwise None.

        The lock is acquired if it is free, or if its holder has exited, has asked for a takeover, has
        stopped sending messages or is cut off. A load balancer that already holds the lock becomes active
        here, once the previous leader's lease has expired.
        """
        if self.role is ElectionRole.CHOSEN and now >= self._active_at:
            self.role = ElectionRole.ACTIVE
        if not self._is_holder_known or self.holder == self._identity:
            return None

        if self.wants_probe:
            self._heard_since = math.inf
        else:
            self._heard_since = min(self._heard_since, now)
            self._may_replace_cut_off |= now - self._heard_since >= STABLE_LEADER_SECONDS

        is_silent = self._was_reached and self._silent_seconds >= LEADER_TIMEOUT_SECONDS
        is_stuck = is_silent and (self._responds_despite_silence or not self._needs_evidence)
        is_cut_off = self._cut_off_probes >= CUT_OFF_PROBES and self._may_replace_cut_off
        is_free = self.holder is None and (now >= self._free_at or self.role is ElectionRole.ACTIVE)
        if is_free or self._is_holder_gone or self._is_holder_resigning or is_stuck or is_cut_off:
            return AcquireLock(self.holder) if self.is_candidate or self.role is ElectionRole.ACTIVE else None
        return None

    # Inputs

    def record_holder(self, sent_at: float, now: float, holder: LockHolder | None) -> None:
        """Record the result of reading the leader lock, and update this load balancer's role accordingly.

        Args:
            sent_at: When the read started.
            now: When the read finished.
            holder: The load balancer that holds the lock, or None if the lock is free.
        """
        self._is_holder_known = True

        if holder == self._identity:
            self._confirmed_at = sent_at
            if self.role is ElectionRole.STANDBY:  # The acquisition succeeded, but its response was lost.
                self._become_chosen(now, skip_grace=False)
        elif holder is not None:
            self.role = ElectionRole.STANDBY
            if holder != self.holder:
                self._end_silence()
                self._heard_since = math.inf
                self._was_reached = False
                self._is_holder_resigning = False
                self._is_holder_gone = False
        elif self.role is ElectionRole.CHOSEN:
            self.role = ElectionRole.STANDBY
        elif self.role is ElectionRole.STANDBY and self.holder is not None:
            self._free_at = now + LEADER_TIMEOUT_SECONDS

        self.holder = holder

    def record_acquisition(self, sent_at: float, now: float, *, won: bool) -> None:
        """Record the result of an attempt to acquire the leader lock.

        Args:
            sent_at: When the attempt started.
            now: When the attempt finished.
            won: Whether this load balancer now holds the lock.
        """
        if won:
            self.holder = self._identity
            self._confirmed_at = sent_at
            if self.role is not ElectionRole.ACTIVE:
                self._become_chosen(now, skip_grace=self._is_holder_gone)
        else:
            self._is_holder_known = False  # Another load balancer won, so the lock must be read again.

    def record_heartbeat(self) -> None:
        """Record that the leader has sent a message, which shows that it is not frozen."""
        self._end_silence()
        self._was_reached = True

    def record_connection(self) -> None:
        """Record that the load balancer that holds the leader lock has accepted a connection."""
        self._was_reached = True

    def record_silence(self, seconds: float) -> None:
        """Record time that passed without a message from the leader.

        Args:
            seconds: The time during which a message could have been received. The caller leaves out time
                during which this process itself was frozen.
        """
        self._silent_seconds += seconds

    def record_probe(self, holder: LockHolder, probe: LeaderProbe) -> None:
        """Record whether the network reaches the leader. A probe that a message has overtaken is ignored."""
        if holder != self.holder or not self.wants_probe:
            return

        self.network_problem = probe.problem
        self._cut_off_probes = self._cut_off_probes + 1 if probe.is_cut_off else 0
        self._responds_despite_silence = not probe.problem and self._silent_seconds >= LEADER_TIMEOUT_SECONDS

        # When the network returns, the leader must accept a new connection before its silence counts again.
        if probe.problem:
            self._was_reached = False

    def record_resignation(self, holder: LockHolder) -> None:
        """Record that the leader is shutting down and wants a standby to take over. Until then, it may still
        change replicas.
        """
        if holder == self.holder:
            self._is_holder_resigning = True

    def record_exit(self, holder: LockHolder) -> None:
        """Record that the load balancer that held the leader lock has exited and can no longer change
        replicas.
        """
        if holder == self.holder:
            self._is_holder_gone = True

    def _end_silence(self) -> None:
        self._silent_seconds = 0.0
        self.network_problem = ""
        self._responds_despite_silence = False
        self._cut_off_probes = 0

    def _become_chosen(self, now: float, *, skip_grace: bool) -> None:
        if self._cut_off_probes >= CUT_OFF_PROBES:
            self._may_replace_cut_off = False
        self._end_silence()

        self.role = ElectionRole.CHOSEN
        self._active_at = now if skip_grace else now + TAKEOVER_GRACE_SECONDS
