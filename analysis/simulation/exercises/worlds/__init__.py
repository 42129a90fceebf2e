"""Generates the worlds in which a solution is graded, from the operations and faults of its exercise.

No world is written for a particular program. Small worlds are enumerated for the exhaustive search. Larger
ones are drawn from a seed, and each seed enables its own subset of the faults, at its own scale.

The small worlds are scripts of up to three operations on two or three nodes. Depending on the exercise, the
larger ones have messages that are up to 12 s late, waits of up to half an hour, and up to 21,000 operations.

The modules, in reading order:

- `drawer`: draws the operations, values and faults that all random worlds consist of.
- `small`: enumerates the worlds for the exhaustive search.
- `races`: short runs in which faults hit operations half-way.
- `sides`: runs in which the cluster has two sides that know different things.
- `restarts`: runs in which nodes lose their memory at the worst moments.
- `responses`: runs in which the task requires particular responses.
- `extremes`: runs with many operations or long waits.
- `plan`: chooses the families of worlds for an exercise, with their order and budgets.
"""
