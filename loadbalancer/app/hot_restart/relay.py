"""What remains of the first load balancer process after a hot restart.

Its process ID stays valid, so that systemd, a container or a shell notices nothing. It has one end of a
socket pair, and the load balancer that is current has the other. The relay sends each signal that it gets as
one byte, and the last load balancer sends its exit status as one byte. If the relay is killed, the connection
ends, and the load balancer kills itself.

The script imports only the standard library, so that it needs little memory.
"""

import os
import signal
import socket
import sys
from contextlib import suppress

RELAYED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def forward_signal(connection: socket.socket, signum: int) -> None:
    with suppress(OSError):  # The load balancer has exited.
        connection.send(bytes([signum]))


def run_relay(connection: socket.socket) -> int:
    """Forward signals until the load balancer has exited, and return its exit status."""
    for signum in RELAYED_SIGNALS:
        signal.signal(signum, lambda received, _: forward_signal(connection, received))
    # Earlier load balancers are children, and as PID 1 the relay also inherits orphans.
    signal.signal(signal.SIGCHLD, lambda *_: _reap_children())
    _reap_children()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, RELAYED_SIGNALS)
    connection.setblocking(True)
    status = 1  # A load balancer that is killed sends none.
    with suppress(ConnectionResetError):  # It has not read the last signal.
        while data := connection.recv(1):
            status = data[0]
    return status


def become_relay(connection: socket.socket) -> int:
    """Replace this program with the relay. If that is impossible, do its work here, and return the exit
    status.
    """
    caught = _hold_signals()

    if os.path.exists(__file__):  # The upgrade may have moved it.
        connection.set_inheritable(True)
        os.set_inheritable(caught, True)
        arguments = [sys.executable, "-I", "-S", __file__, str(connection.fileno()), str(caught)]
        with suppress(OSError):
            os.execv(sys.executable, arguments)  # noqa: S606

    signal.set_wakeup_fd(-1)
    _raise_caught_signals(caught)
    return run_relay(connection)


def _hold_signals() -> int:
    """Keep the relayed signals for `run_relay`, and return the pipe for `_raise_caught_signals`.

    A blocked signal stays pending across an `exec()`, but only this thread blocks it. Any other thread may
    catch it, and its Python handler would then never run. The interpreter notes it in the pipe at once. A
    signal is still lost if the `exec()` ends that thread in the few microseconds before its note.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, RELAYED_SIGNALS)

    # The handlers must stop forwarding first. A signal that is raised twice is pending only once.
    for signum in RELAYED_SIGNALS:
        signal.signal(signum, lambda received, _: signal.raise_signal(received))

    caught, wakeup = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wakeup)

    signal.pthread_sigmask(signal.SIG_BLOCK, ())  # This runs the handlers of the signals caught so far.
    return caught


def _raise_caught_signals(caught: int) -> None:
    """Make the signals pending that other threads have caught since `_hold_signals`."""
    with suppress(BlockingIOError):
        for signum in set(os.read(caught, 4096)).intersection(RELAYED_SIGNALS):
            signal.raise_signal(signum)
    os.close(caught)


def _reap_children() -> None:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            continue


if __name__ == "__main__":
    _raise_caught_signals(int(sys.argv[2]))

    # At a normal exit, Python would restore the default handlers, and a late signal would change the status.
    os._exit(run_relay(socket.socket(fileno=int(sys.argv[1]))))
