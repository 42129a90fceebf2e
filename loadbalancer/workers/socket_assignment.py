"""Assigns listening sockets to proxy processes. No I/O.

The kernel distributes new connections over all sockets of the port, even those from which no proxy process
accepts. Every socket therefore needs a serving process, including while its own process is starting or stuck.
"""

from collections.abc import Sequence


def assign_sockets(serving: Sequence[bool], sockets: int = 0) -> list[list[int]]:
    """Assign each listening socket to the proxy processes that should accept from it.

    A proxy process always keeps its own socket, so that it accepts as soon as it has started or recovered. If
    it is not serving, its socket is also assigned to the next serving process, wrapping around after the last
    one.

    Args:
        serving: Whether each proxy process is serving.
        sockets: The number of sockets, if a hot restart has left more of them than there are proxy processes.

    Returns:
        For each proxy process, the indices of its sockets in ascending order.
    """
    count = len(serving)
    assignments = [[index] for index in range(count)]
    for index in range(count):
        if serving[index]:
            continue
        for step in range(1, count):
            other = (index + step) % count
            if serving[other]:
                assignments[other].append(index)
                break
    return [
        [index for index in range(max(sockets, count)) if index % count in indices] for indices in assignments
    ]
