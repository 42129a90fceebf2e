"""The grid: balancing and health in combinations of traffic, keys, faults and fleets. `make grid` runs it.

Rules that hold one by one can fail together, so every change to them is judged here. Each cell runs through
the real proxy and fleet in virtual time, and then through models of the textbook policies. The better of
those is the cell's *reference*, and stands for a proxy that an expert has tuned for that very cell.

The modules, in reading order:

- `cells`: the five lists, a seeded sample of their combinations, and the cell of slow reads.
- `visitors`: sends the traffic of a cell, and counts the lost and the repeated requests.
- `replicas`: the model of a replica, with its capacity and its faults.
- `product`: the load balancer under test, with the changes of its fleet and the checks of its promises.
- `wires`: carries the responses of a model replica over HTTP/1.1 or HTTP/2.
- `textbook`: the model of the reference.
- `measurement`: runs one cell through both, and compares them.
- `blameless`: the second half, with faults for which no replica is to blame, and its own reference.
- `chart`: draws the result of many cells.
"""
