"""Lazy replication: pure state machines, without sockets, clocks or random numbers."""
