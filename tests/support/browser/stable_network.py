"""Runs a program that cannot see changes of the machine's network interfaces.

    python stable_network.py PROGRAM [ARGUMENT...]

Chromium aborts every request with `ERR_NETWORK_CHANGED` when an interface appears or disappears, which
happens whenever a container starts or stops. It has no option against that, but it assumes a stable network
if it cannot open a routing socket (rtnetlink(7)). A seccomp filter (seccomp(2)) refuses that one call.
"""

import ctypes
import errno
import os
import platform
import socket
import struct
import sys

SOCKET_SYSCALLS = {"x86_64": 41, "aarch64": 198}

LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
SYSCALL_OFFSET, DOMAIN_OFFSET, PROTOCOL_OFFSET = 0, 16, 32
FAIL, ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2


def refuse_routing_sockets(syscall: int) -> None:
    """Make `socket(AF_NETLINK, _, NETLINK_ROUTE)` fail in this process and in its children."""
    instructions = [
        (LOAD, 0, 0, SYSCALL_OFFSET),
        (JUMP_IF_EQUAL, 0, 5, syscall),
        (LOAD, 0, 0, DOMAIN_OFFSET),
        (JUMP_IF_EQUAL, 0, 3, socket.AF_NETLINK),
        (LOAD, 0, 0, PROTOCOL_OFFSET),
        (JUMP_IF_EQUAL, 0, 1, socket.NETLINK_ROUTE),
        (RETURN, 0, 0, FAIL | errno.EAFNOSUPPORT),
        (RETURN, 0, 0, ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    prctl, zero = ctypes.CDLL(None, use_errno=True).prctl, ctypes.c_ulong(0)
    if prctl(PR_SET_NO_NEW_PRIVS, ctypes.c_ulong(1), zero, zero, zero) or prctl(
        PR_SET_SECCOMP, ctypes.c_ulong(SECCOMP_MODE_FILTER), program, zero, zero
    ):
        print(f"network changes stay visible: {os.strerror(ctypes.get_errno())}", file=sys.stderr)


if __name__ == "__main__":
    if platform.machine() in SOCKET_SYSCALLS:
        refuse_routing_sockets(SOCKET_SYSCALLS[platform.machine()])
    os.execv(sys.argv[1], sys.argv[1:])
