"""Makes Python on Linux lack what Python on Windows does. `tools/imitate.sh` loads this module.

Paths and `sys.platform` stay those of Linux, because libraries would otherwise call the Windows API.
"""

import asyncio
import os
import select
import shutil  # noqa: F401 - it selects its system calls when it is imported
import signal
import socket
import sys
from functools import partial

MISSING_MODULES = ("fcntl", "grp", "pty", "pwd", "resource", "termios", "tty", "uvloop")

MISSING = {
    os: """O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW O_NONBLOCK chown fchmod fchown fdatasync fork forkpty
        fwalk getegid geteuid getgid getgroups getloadavg getpgid getpgrp getuid killpg lchown mkfifo openpty
        pread pwrite sched_getaffinity setsid statvfs sync sysconf tcgetpgrp ttyname uname waitid""",
    select: "epoll poll",
    signal: """ITIMER_REAL SIGALRM SIGCHLD SIGCONT SIGHUP SIGPIPE SIGPROF SIGQUIT SIGSTOP SIGTSTP SIGUSR1
        SIGUSR2 SIGVTALRM SIGWINCH SIGKILL alarm getitimer pthread_sigmask setitimer""",
    socket: "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
}


def refuse(*_arguments, **_options):
    raise NotImplementedError


# Windows has a socket pair too, but makes it from TCP sockets.
socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)
asyncio.SelectorEventLoop.add_signal_handler = refuse
asyncio.SelectorEventLoop.create_unix_connection = refuse

sys.modules.update(dict.fromkeys(MISSING_MODULES))  # Importing these now fails.
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # That of Linux calls `sched_getaffinity`.
