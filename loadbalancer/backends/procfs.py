"""Reads process and socket information from /proc; see proc(5)."""

import os
import socket
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from itertools import islice
from pathlib import Path

from loadbalancer.routing.upstream import authority

EXITED_STATES = ("Z", "X")
"""The states of exited processes: zombie and dead."""


def read_stat_fields(pid: str) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the program name (state, PPID, PGID, ...), or an empty
    list if the process does not exist.
    """
    try:
        # The program name is in parentheses and may itself contain spaces and parentheses.
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return []


def iter_processes() -> Iterator[tuple[int, list[str]]]:
    """Yield the PID and the `read_stat_fields` result of each process on the machine."""
    for folder in Path("/proc").glob("[0-9]*"):
        if fields := read_stat_fields(folder.name):
            yield int(folder.name), fields


def _list_pids() -> list[str]:
    if not os.path.isdir("/proc"):
        return []
    return [name for name in os.listdir("/proc") if name.isdigit()]


def _iter_group_members(group: int) -> Iterator[tuple[int, list[str]]]:
    """Yield the PID and the /proc stat fields of each process in a process group, or in the session it leads.

    Membership is checked with system calls, because reading the stat file of every process on the machine
    would delay requests.
    """
    for pid in _list_pids():
        try:
            belongs = group in (os.getsid(int(pid)), os.getpgid(int(pid)))
        except OSError:  # The process has exited.
            continue
        if belongs and (fields := read_stat_fields(pid)):
            yield int(pid), fields


def is_group_alive(group: int) -> bool:
    """Whether any process in a process group, or in the session that it leads, is still alive."""
    # Zombies stay in the group until their parent waits for them.
    if any(fields[0] not in EXITED_STATES for _, fields in _iter_group_members(group)):
        return True

    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return not Path("/proc/self").exists()


def are_leaves_stopped(processes: Sequence[Sequence[str]]) -> bool:
    """Whether a signal such as SIGSTOP has suspended every leaf of a process tree. A process that a debugger
    has stopped does not count.

    Parent processes are ignored, because a shell, an init or a master process only waits for its children.

    Args:
        processes: The PID, state and PPID of each process in the tree.
    """
    living = [(pid, state[0], parent) for pid, state, parent in processes if state[0] not in EXITED_STATES]
    parents = {parent for _, _, parent in living}
    return {state for pid, state, _ in living if pid not in parents} == {"T"}


def is_group_stopped(group: int) -> bool:
    """Whether a signal has suspended a process group's program. See `are_leaves_stopped`."""
    return are_leaves_stopped([(str(pid), *fields[:2]) for pid, fields in _iter_group_members(group)])


def read_session_resources(leaders: Collection[int]) -> dict[int, tuple[int, float]]:
    """Return the memory in bytes and the CPU seconds of the processes in each leader's session. Call it in a
    thread, because it reads two files for each of them.
    """
    totals: dict[int, tuple[int, float]] = {}
    for pid in _list_pids():
        try:
            leader = os.getsid(int(pid))
        except OSError:  # The process has exited.
            continue
        if leader in leaders and (fields := read_stat_fields(pid)):
            memory, seconds = totals.get(leader, (0, 0.0))
            # These fields are utime, stime, cutime and cstime, so children that have exited still count.
            seconds += sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
            totals[leader] = memory + _read_memory(pid, resident_pages=int(fields[21])), seconds
    return totals


def _read_memory(pid: str, resident_pages: int) -> int:
    """Return a process's proportional set size in bytes, in which the pages that forked workers share count
    only once in all. If the kernel does not report it, return the resident set size.
    """
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/smaps_rollup").read_bytes().splitlines():
            if line.startswith(b"Pss:"):
                return int(line.split()[1]) * 1024
    return resident_pages * os.sysconf("SC_PAGE_SIZE")


_TCP_LISTEN_STATE = "0A"
"""The LISTEN state in /proc/net/tcp."""


def find_listen_addresses(group: int) -> list[str] | None:
    """Return the addresses on which a process group listens, or None if /proc is unavailable."""
    if not Path("/proc/self/net/tcp").exists():
        return None
    open_files = set()
    for pid, _fields in _iter_group_members(group):
        with suppress(OSError):  # The process may exit in the meantime.
            for file in os.scandir(f"/proc/{pid}/fd"):
                with suppress(OSError):
                    open_files.add(os.readlink(file.path))
    addresses = []
    for table, family in (("tcp", socket.AF_INET), ("tcp6", socket.AF_INET6)):
        with suppress(OSError), Path("/proc/self/net", table).open() as lines:
            for line in islice(lines, 1, None):
                _, local, _, state, *rest = line.split()
                if state != _TCP_LISTEN_STATE:
                    break  # Listening sockets come first, followed by perhaps 100,000 connections.
                if f"socket:[{rest[5]}]" in open_files:
                    addresses.append(_parse_address(local, family))
    return addresses


def find_exposed_addresses(group: int) -> list[str]:
    """Return the addresses on which a process group may accept connections from other machines."""
    return sorted({address for address in find_listen_addresses(group) or () if not _is_loopback(address)})


def _is_loopback(address: str) -> bool:
    host = ip_address(address.rpartition(":")[0].strip("[]"))
    # Java binds IPv4 addresses on IPv6 sockets, where 127.0.0.1 appears as ::ffff:127.0.0.1.
    mapped = host.ipv4_mapped if isinstance(host, IPv6Address) else None
    return (mapped or host).is_loopback


def _parse_address(text: str, family: socket.AddressFamily) -> str:
    """Convert an address from /proc/net/tcp to `host:port`. The input has the host as hexadecimal 32-bit
    words in host byte order, then a colon and a hexadecimal port.
    """
    host, _, port = text.partition(":")
    words = [int(host[start : start + 8], 16) for start in range(0, len(host), 8)]
    packed = b"".join(word.to_bytes(4, sys.byteorder) for word in words)
    return authority(socket.inet_ntop(family, packed), int(port, 16))
