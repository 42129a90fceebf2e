"""Starts, controls and monitors one proxy process from the control plane. The same `ProxyProcessHandle` is
used across restarts of the process.
"""

import asyncio
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.settings import Settings
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.proxy.tls.context import CertificateSelector
from loadbalancer.telemetry.logs import is_text_for_samples
from loadbalancer.util.clock_and_random import new_token
from loadbalancer.workers import messages
from loadbalancer.workers.messages import (
    MAX_MESSAGE_BYTES,
    ControlMessage,
    ProxyProcessMessage,
    ServiceMessage,
)
from loadbalancer.workers.upstream_leases import UpstreamLeaseManager

TICK_SECONDS = 0.25
"""The interval at which the control plane checks whether a proxy process has stopped sending reports.

The time without a report is measured by counting these checks. A stall of the control plane therefore adds
only one interval, and the proxy process is not blamed for reports that have not been read yet.
"""

SILENT_AFTER_SECONDS = 1.0
"""Time without a report from a proxy process after which a second process also accepts connections from its
listening socket. The first process is not stopped, so a false alarm is harmless.
"""

KILL_AFTER_SECONDS = 10.0
"""Time without a report after which the proxy process is killed, which resets its connections."""

START_TIMEOUT_SECONDS = 60.0
"""How long a starting proxy process may go without sending a message before it is killed. On a busy machine,
the imports alone can take ten seconds.
"""

EXIT_TIMEOUT_SECONDS = 2.0
"""How long a proxy process may take to exit after closing its connection to the control plane, before it is
killed.
"""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class ProxyProcessContext:
    """The settings and control plane objects that are needed to start and configure any proxy process.

    Args:
        settings: The global settings.
        admin_socket: The path of the admin application's Unix socket.
        handoff_socket: The name of the socket on which proxy processes wait for a new control plane if this
            one dies, or empty if the processes exit with the control plane.
        certificate: The certificate selector, or None for plain HTTP.
        reset_key: The secret for QUIC stateless resets, which tell clients that their proxy process has
            exited.
    """

    registry: ServiceRegistry
    settings: Settings
    admin_socket: str
    handoff_socket: str
    certificate: CertificateSelector | None
    reset_key: str = field(default_factory=new_token, repr=False)


class ProxyProcessState(Enum):
    """The lifecycle state of a proxy process, as observed by the control plane."""

    EXITED = auto()
    """No process is running."""
    STARTING = auto()
    """The process is not serving yet."""
    SERVING = auto()
    """The process is serving clients."""
    SILENT = auto()
    """The process was serving, but has sent nothing for `SILENT_AFTER_SECONDS`."""
    STOPPING = auto()
    """The process is draining or has been killed."""


class ProxyProcessHandle:
    """Starts, controls and monitors one proxy process. After the process exits, `run` can start a new one.

    Args:
        number: The number of the proxy process, starting at 1.
        on_change: Called when the proxy process's state changes, or when it confirms that it has applied a
            service's pause.
    """

    def __init__(self, context: ProxyProcessContext, number: int, on_change: Callable[[], None]) -> None:
        self.number = number
        self._lease_manager = UpstreamLeaseManager(context.registry)
        self._context = context
        self._on_change = on_change
        self._state = ProxyProcessState.EXITED
        self._process: Process | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._sockets: list[int] = []
        self._is_text_for_samples = False

    @property
    def state(self) -> ProxyProcessState:
        return self._state

    @property
    def is_pause_unacknowledged(self) -> bool:
        """Whether the proxy process has yet to confirm that it applied a service's pause, and so may still
        forward requests to replicas.
        """
        is_serving = self._state in (
            ProxyProcessState.SERVING,
            ProxyProcessState.SILENT,
            ProxyProcessState.STOPPING,
        )
        return is_serving and self._lease_manager.is_pause_unacknowledged

    async def run(self, listeners: Sequence[socket.socket]) -> str:
        """Start a proxy process and wait for it to exit.

        `kill` stops the process early. Cancelling this coroutine also kills the process, but does not wait
        for it to exit.

        Args:
            listeners: The listening sockets of all proxy processes. The process inherits all of them, but
                accepts connections only from those selected with `accept`.

        Returns:
            A description of how the process exited.

        Raises:
            OSError: The process could not be started.
        """
        self._set_state(ProxyProcessState.STARTING)
        try:
            self._process, channel = await _spawn(listeners)
            reader, self._writer = await asyncio.open_connection(sock=channel, limit=MAX_MESSAGE_BYTES)
            return await self._control_process(self._process, reader)
        finally:
            if self._process is not None:
                _kill(self._process)  # The process is still running only after an exception.
            if self._writer is not None:
                self._writer.close()
            self._writer = self._process = None
            self._lease_manager.release_all()
            self._set_state(ProxyProcessState.EXITED)

    def accept(self, sockets: list[int]) -> None:
        """Tell the proxy process to accept connections from these listening sockets and no others. `sockets`
        are indices into the `listeners` passed to `run`.
        """
        if sockets != self._sockets and self._state in (ProxyProcessState.SERVING, ProxyProcessState.SILENT):
            self._sockets = sockets
            self._send(messages.AcceptCommand(listeners=sockets))

    def send_rotations(self) -> None:
        """Send the proxy process the list of replicas that receive requests, for each service whose list or
        pause state has changed.
        """
        if self._writer is None:
            return

        # A deployment of an application changes the rotation, so the log's format follows here.
        if self._is_text_for_samples and not is_text_for_samples():
            self._is_text_for_samples = False
            self._send(messages.LogJsonCommand())

        for rotation in self._lease_manager.get_changed_rotations():
            self._send(rotation)

    def send_services(self) -> None:
        """Send the proxy process the settings of all services, together with any changed lists of the
        replicas that receive requests.
        """
        services = [
            ServiceMessage.from_service(registered.service)
            for registered in self._context.registry.services.values()
        ]
        rotations = list(self._lease_manager.get_changed_rotations()) if self._writer is not None else []
        self._send(messages.SetServicesCommand(services=services, rotations=rotations))

    def renew(self, certificate: CertificateSelector) -> None:
        """Send the proxy process the current TLS certificates and their private keys."""
        self._send(
            messages.SetCertificatesCommand(certificates=messages.KeyPairMessage.from_selector(certificate))
        )

    def reopen(self) -> None:
        """Tell the proxy process to reopen its access log."""
        self._send(messages.ReopenLogCommand())

    def drain(self, timeout: float, *, is_replaced: bool = False) -> None:
        """Tell the proxy process to finish its in-flight requests and exit. If the process is still starting,
        kill it instead. A second call replaces the terms of the first.

        Args:
            timeout: Maximum seconds to wait for in-flight requests.
            is_replaced: See `ProxyServer.drain`.
        """
        if self._state is ProxyProcessState.STARTING:
            self.kill()
        elif self._state is not ProxyProcessState.EXITED:
            self._send(messages.DrainCommand(patience=timeout, is_replaced=is_replaced))
            self._set_state(ProxyProcessState.STOPPING)

    def kill(self) -> None:
        """Kill the proxy process if it is running."""
        if self._state is not ProxyProcessState.EXITED:
            self._set_state(ProxyProcessState.STOPPING)
            if self._process is not None:
                _kill(self._process)

    async def _control_process(self, process: Process, reader: asyncio.StreamReader) -> str:
        """Send a new proxy process its configuration, and handle its messages until it exits. Return a
        description of how it exited.
        """
        if (
            self._state is ProxyProcessState.STOPPING
        ):  # `kill` was called while the process was being spawned.
            _kill(process)

        certificate = self._context.certificate
        self._is_text_for_samples = is_text_for_samples()
        self._send(
            messages.InitCommand(
                number=self.number,
                settings=self._context.settings.dump_for_proxy_process(),
                admin=self._context.admin_socket,
                succession=self._context.handoff_socket,
                certificates=messages.KeyPairMessage.from_selector(certificate) if certificate else [],
                reset_key=self._context.reset_key,
                is_text_for_samples=self._is_text_for_samples,
                serves_metrics=self._context.settings.metrics_token is not None,
            )
        )
        self.send_services()
        self._sockets = [self.number - 1]
        self._send(messages.AcceptCommand(listeners=self._sockets))

        # A process that has closed its channel is normally about to exit, and gets some time for that.
        error = await self._receive_messages(reader)
        if not error:
            with suppress(TimeoutError):
                async with asyncio.timeout(EXIT_TIMEOUT_SECONDS):
                    return _describe_exit(await process.wait())
            error = "closed its control channel but did not exit"

        _kill(process)
        await process.wait()
        return f"{error}, and was killed"

    async def _receive_messages(self, reader: asyncio.StreamReader) -> str:
        """Handle the proxy process's messages until it closes the connection, sends an invalid message or
        sends nothing for too long.

        Returns:
            The reason to kill the proxy process, or an empty string if the process closed the connection.
        """
        ticks = 0
        try:
            while ticks * TICK_SECONDS < (
                timeout := START_TIMEOUT_SECONDS
                if self._state is ProxyProcessState.STARTING
                else KILL_AFTER_SECONDS
            ):
                try:
                    async with asyncio.timeout(TICK_SECONDS):
                        line = await reader.readline()
                except TimeoutError:
                    ticks += 1
                    if (
                        ticks * TICK_SECONDS >= SILENT_AFTER_SECONDS
                        and self._state is ProxyProcessState.SERVING
                    ):
                        log.warning(
                            "proxy process unresponsive", code=LogCode.WORKER_UNRESPONSIVE, worker=self.number
                        )
                        self._set_state(ProxyProcessState.SILENT)
                    continue

                if not line:
                    return ""
                ticks = 0
                self._handle_message(messages.PROXY_MESSAGE_ADAPTER.validate_json(line))
            return f"was unresponsive for {timeout:g} s"
        except ConnectionError:
            return ""
        except (ValueError, KeyError) as error:
            return f"sent an invalid message ({error})"

    def _handle_message(self, message: ProxyProcessMessage) -> None:
        if isinstance(message, messages.ProxyProcessReport):
            was_unacknowledged = self._lease_manager.is_pause_unacknowledged
            self._lease_manager.apply_report(message)
            if was_unacknowledged and not self._lease_manager.is_pause_unacknowledged:
                self._on_change()
        elif isinstance(message, messages.LeaseEnded):
            self._lease_manager.release(message)
        if self._state is ProxyProcessState.SILENT:
            log.info("proxy process recovered", code=LogCode.WORKER_RECOVERED, worker=self.number)
            self._set_state(ProxyProcessState.SERVING)
        elif isinstance(message, messages.ProxyProcessReady) and self._state is ProxyProcessState.STARTING:
            self._set_state(ProxyProcessState.SERVING)

    def _send(self, message: ControlMessage) -> None:
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(messages.encode_message(message))

    def _set_state(self, state: ProxyProcessState) -> None:
        if state is not self._state:
            self._state = state
            self._on_change()


async def _spawn(listeners: Sequence[socket.socket]) -> tuple[Process, socket.socket]:
    """Start a proxy process. Return the process and the control plane's end of the socket pair that connects
    the two.
    """
    channel, child_end = socket.socketpair()
    descriptors = [child_end.fileno(), *(listener.fileno() for listener in listeners)]
    try:
        with child_end:
            process = await asyncio.create_subprocess_exec(
                *(*get_python_command(), "-m", "loadbalancer.workers.worker", *map(str, descriptors)),
                stdin=DEVNULL,
                pass_fds=descriptors,
            )
    except BaseException:
        channel.close()
        raise
    return process, channel


def get_python_command() -> list[str]:
    """Return the command that starts Python with `-P`, so that a proxy process imports nothing from the
    working directory, which may be untrusted.

    `-P` is omitted if the load balancer's own package is in the working directory, as in a source checkout.
    """
    with suppress(OSError):  # The working directory may be inaccessible.
        if Path(__file__).parents[2].samefile("."):
            return [sys.executable]
    return [sys.executable, "-P"]


def _kill(process: Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()


def _describe_exit(status: int) -> str:
    """Describe a result of `Process.wait`, in which a negative status is a signal number."""
    if status >= 0:
        return f"exited with status {status}"
    try:
        return f"was killed by signal {-status} ({signal.Signals(-status).name})"
    except ValueError:
        return f"was killed by signal {-status}"
