"""Stands between load balancers and the Docker Engine, and notes which of them asks for which change.

The engine's own log of events tells what was changed, and not by whom.
"""

import re
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

SOCKET = "/var/run/docker.sock"

_CHANGE = re.compile(rb"(POST|PUT|DELETE|PATCH) /v[0-9.]+(/[^ ]*) HTTP/1\.1\r\n")


@dataclass(frozen=True)
class EngineCall:
    """A request that may change something.

    Args:
        timestamp: Seconds since the epoch.
        caller: Name of the load balancer.
        request_line: Method and path.
    """

    timestamp: float
    caller: str
    request_line: str


class EngineRecorder:
    """Forwards connections to the engine during a `with` block, from one socket for each load balancer.

    Args:
        folder: Folder for the sockets.
        names: Names of the load balancers.
    """

    def __init__(self, folder: Path, *names: str) -> None:
        self._folder = folder
        self._listeners = {name: socket.socket(socket.AF_UNIX) for name in names}
        self._changes: list[EngineCall] = []

    def __enter__(self) -> Self:
        for name, listener in self._listeners.items():
            listener.bind(str(self._folder / name))
            listener.listen(64)
            threading.Thread(target=self._accept, args=(name, listener), daemon=True).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for listener in self._listeners.values():
            listener.close()

    def environment(self, name: str) -> dict[str, str]:
        """Return the variables that lead a load balancer to its socket."""
        return {"DOCKER_HOST": f"unix://{self._folder / name}"}

    def changes(self) -> list[EngineCall]:
        """Return the changes of replicas, in their order. Volumes are not replicas: they are the claim."""
        return [change for change in tuple(self._changes) if "/volumes/" not in change.request_line]

    def _accept(self, name: str, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=self._relay, args=(client, name), daemon=True).start()

    def _relay(self, client: socket.socket, name: str) -> None:
        with suppress(OSError), client, socket.socket(socket.AF_UNIX) as engine:
            engine.connect(SOCKET)
            responses = threading.Thread(target=self._pump, args=(engine, client, ""), daemon=True)
            responses.start()
            self._pump(client, engine, name)
            responses.join()

    def _pump(self, source: socket.socket, target: socket.socket, name: str) -> None:
        """Copy bytes until either side closes, and note the changes of a load balancer."""
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if name and (change := _CHANGE.match(data)):
                    what = f"{change[1].decode()} {change[2].decode()}"
                    self._changes.append(EngineCall(time.time(), name, what))
                target.sendall(data)
        for end in (source, target):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
