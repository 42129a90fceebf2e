"""Keeps applications from inheriting the load balancer's Linux capabilities (capabilities(7)).

systemd grants the right to bind low ports as an ambient capability, which every child would inherit. The load
balancer cannot give it up for good, because its proxy processes and its successor in a hot restart need it.
"""

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

from loadbalancer.util.libc import call_libc

_CAPABILITY_VERSION_3 = 0x20080522
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_IS_SET = 1
_PR_CAP_AMBIENT_RAISE = 2

_CapabilitySets = ctypes.c_uint32 * 6
"""The effective, permitted and inheritable sets of capabilities 0 to 31, and then those of the others."""


@contextmanager
def withhold_capabilities() -> Iterator[None]:
    """Let the processes that this thread starts during a `with` block inherit no capability.

    The block must not await, because other tasks share the thread. May raise `OSError`.
    """
    ambient = _list_ambient_capabilities()
    if not ambient:
        yield
        return
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    sets = _CapabilitySets()
    call_libc("capget", header, sets)
    # The kernel clears the ambient set together with the inheritable one.
    call_libc("capset", header, _CapabilitySets(sets[0], sets[1], 0, sets[3], sets[4], 0))
    try:
        yield
    finally:
        call_libc("capset", header, sets)
        for capability in ambient:
            _control_ambient_set(_PR_CAP_AMBIENT_RAISE, capability)


@cache
def _list_ambient_capabilities() -> list[int]:
    found = []
    for capability in range(64):
        with suppress(OSError):  # This system has no such capability.
            if _control_ambient_set(_PR_CAP_AMBIENT_IS_SET, capability):
                found.append(capability)
    return found


def _control_ambient_set(operation: int, capability: int) -> int:
    return call_libc("prctl", _PR_CAP_AMBIENT, *map(ctypes.c_ulong, (operation, capability, 0, 0)))
