"""Deterministic discrete-event simulator for distributed algorithms. This module exports the API for writing
one.

The modules, in reading order:

- `loop`: asyncio event loop with virtual time.
- `completion_order`: makes `asyncio.as_completed` deterministic.
- `blocking_sleep`: skips `time.sleep`, which would stall a run.
- `network`: simulated network that delays, drops, duplicates and reorders messages.
- `messages`: message types shared by several algorithms.
- `message_copy`: copies messages so that nodes share no mutable state.
- `delays`: delay distributions and their syntax, such as `1:10`.
- `faults`: crashes, pauses, partitions, slow links and clock skew.
- `machine`: the simulated host of a node.
- `gateway`: routes each client request to a node.
- `clients`: workload generators that record the operation history.
- `world`: connects machines, network, gateway and clients.
- `register`: base classes for a first algorithm.
- `algorithm`: loads a built-in or user-written algorithm.
- `settings`: the settings of one run.
- `run`: runs one simulation and checks its history.
- `trace`: the JSON Lines trace format.
- `inspection`: describes the variables of nodes and the fields of messages for a trace.
- `error_messages`: formats errors in an algorithm's code.
- `stdout_redirect`: suppresses or redirects an algorithm's output.
- `counterexample`: minimizes the set of conflicting operations.
- `command`: the `simulate` and `replay` commands.
- `options`: parses command-line options into settings.
- `click_helpers`: shorthands for declaring options.
- `parallel`: ordered parallel map over a process pool.
- `search`: randomized search for violations over many seeds.
- `hazards`: fault models and swarm testing.
- `shrink`: reduces a failing run to a smaller one.
- `work_limit`: limits the events and loop iterations of a graded solution.
- `watchdog`: interrupts node code that exceeds its CPU time.
- `script`: scripted workloads, such as `n1:write/n2:read,n3:read`.
- `ordered_world`: replays an explicit event order (`--order`).
- `trials`: runs exhaustive and random trials and reports their coverage.
- `grade`: the `grade` command for student submissions.
- `container`: runs a replica of a sample service as a node.
- `simulated_balancer`: manages the membership of those replicas.
- `database`: a transactional database node with row locks.
- `replicated_map`: key-value state machine for consensus algorithms.
- `text_file`: decodes the programs and traces of users.
- `replay`: renders a trace as a self-contained HTML file.
- `fleet_simulation`: queueing simulation of the load-balancing policies.
- `fleet_requests`: workloads for the fleet simulation.
- `calendar_queue`: priority queue of request completions.
- `fleet_stats`: statistics of a fleet simulation.
- `fleet_command`: the `fleet-simulation` command.
"""

from analysis.simulation.exercises.nodes import Broadcast, Counter, Election, Ids, Log
from analysis.simulation.messages import GATEWAY, Leader, Read, Write
from analysis.simulation.register import Register
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import NoAnswerError, Node, RefusedError

__all__ = [
    "GATEWAY",
    "Broadcast",
    "Counter",
    "Election",
    "Ids",
    "Leader",
    "Log",
    "NoAnswerError",
    "Node",
    "Read",
    "RefusedError",
    "Register",
    "Write",
    "endpoint",
    "timer",
]
