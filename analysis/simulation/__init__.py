"""A simulator of nodes that exchange messages. What an algorithm needs is here."""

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
