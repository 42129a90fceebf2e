"""Makes Python on Linux lack or reject what Python on macOS does. `tools/imitate.sh` loads this module."""

import ctypes  # noqa: F401 - on macOS, its import would parse the version of the kernel
import errno
import fcntl
import os
import resource
import select
import selectors
import signal
import socket
import sys
import sysconfig
import time

MISSING = {
    fcntl: "F_ADD_SEALS F_GETPIPE_SZ F_SETPIPE_SZ",
    os: """O_DIRECT O_NOATIME O_PATH O_TMPFILE RWF_NOWAIT copy_file_range eventfd fdatasync getrandom
        getresuid getxattr listxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate removexattr
        sched_getaffinity sched_setaffinity setns setresgid setresuid setxattr splice unshare""",
    resource: "RUSAGE_THREAD prlimit",
    select: "EPOLLERR EPOLLHUP EPOLLIN EPOLLOUT EPOLLRDHUP POLLRDHUP epoll",
    signal: "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: """AF_NETLINK MSG_MORE SCM_CREDENTIALS SOCK_CLOEXEC SOCK_NONBLOCK SO_DOMAIN SO_PASSCRED
        SO_PEERCRED SO_PROTOCOL TCP_CORK TCP_DEFER_ACCEPT TCP_INFO TCP_KEEPIDLE TCP_QUICKACK
        TCP_USER_TIMEOUT""",
    time: "CLOCK_BOOTTIME",
}

LINUX_OPTIONS = {
    (socket.IPPROTO_TCP, 0x10): 4,  # TCP_KEEPIDLE
    (socket.IPPROTO_TCP, 0x101): 5,  # TCP_KEEPINTVL
    (socket.IPPROTO_TCP, 0x102): 6,  # TCP_KEEPCNT
    (socket.IPPROTO_TCP, 0x201): 25,  # TCP_NOTSENT_LOWAT
    (socket.IPPROTO_IP, 26): 8,  # IP_PKTINFO
}
"""The number that the real kernel needs for each socket option of macOS."""

MAX_FILES_PER_PROCESS = 24_576
"""macOS reports no hard limit on open files, but rejects a soft limit above `kern.maxfilesperproc`."""

MAX_SOCKET_PATH_BYTES = 103

real_getrlimit, real_setrlimit = resource.getrlimit, resource.setrlimit


def getrlimit(kind):
    soft, hard = real_getrlimit(kind)
    return soft, resource.RLIM_INFINITY if kind == resource.RLIMIT_NOFILE else hard


def setrlimit(kind, limits):
    if kind == resource.RLIMIT_NOFILE:
        if limits[0] > MAX_FILES_PER_PROCESS:
            raise ValueError("current limit exceeds maximum limit")
        _, hard = real_getrlimit(kind)
        limits = [min(limit, hard) for limit in limits]
    real_setrlimit(kind, limits)


def setsockopt(sock, level, option, *value):
    socket.SocketType.setsockopt(sock, level, LINUX_OPTIONS.get((level, option), option), *value)


def check_address(sock, address, error_number):
    """Reject a path that is too long, and each loopback address but 127.0.0.1."""
    if sock.family == socket.AF_UNIX and len(os.fsencode(address)) > MAX_SOCKET_PATH_BYTES:
        raise OSError("AF_UNIX path too long")
    if sock.family == socket.AF_INET and address[0].startswith("127.") and address[0] != "127.0.0.1":
        raise OSError(error_number, os.strerror(error_number))


def connect(sock, address):
    check_address(sock, address, errno.ETIMEDOUT)
    socket.SocketType.connect(sock, address)


def bind(sock, address):
    if address[:1] in ("\0", b"\0"):  # Only Linux has abstract sockets.
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
    check_address(sock, address, errno.EADDRNOTAVAIL)
    socket.SocketType.bind(sock, address)


# The standard library would look for files and modules that only a real macOS has.
sysconfig.get_config_vars()
sys.modules["_scproxy"] = type(sys)("_scproxy")
vars(sys.modules["_scproxy"]).update(_get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": False})

sys.platform = "darwin"
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
if sys.version_info < (3, 13):
    del os.waitid
else:
    os.process_cpu_count = os.cpu_count  # That of Linux calls `sched_getaffinity`.

# `socket` has imported this module while epoll still existed.
selectors.DefaultSelector = selectors.PollSelector

resource.RLIM_INFINITY = 2**63 - 1
resource.getrlimit, resource.setrlimit = getrlimit, setrlimit
socket.socket.setsockopt, socket.socket.bind, socket.socket.connect = setsockopt, bind, connect
