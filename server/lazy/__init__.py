"""Lazy replication: pure state machines, without sockets, clocks or random numbers.

The modules, in reading order:

- `timestamps`: vector timestamps: the number of updates of each part.
- `messages`: the messages between replicas.
- `log`: the update log: consecutive records of each part.
- `table`: the timestamp table: the members, and the updates that each of them has, to this replica's
  knowledge.
- `ids`: the ids of updates.
- `replica`: one replica of lazy replication, after Ladin, Liskov, Shrira and Ghemawat: "Providing High
  Availability Using Lazy Replication", ACM TOCS 10(4), 1992.
- `errors`: why a replica refuses an update or gossip.
"""
