"""Replaces containers with a load balancer, and restores them after a failure or an interruption.

The old containers are only stopped until the new one has served. Meanwhile, the new one has a name that ends
in `PENDING_SUFFIX`, and a label that says how to undo the change. If `up` is killed, the engine thus has all
that the next `up` needs, on whichever machine that runs.
"""

import os
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from types import FrameType

from pydantic import BaseModel

from loadbalancer.api.commands import Command
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.containers.config import get_labels
from loadbalancer.cli.client import containers as connection
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.containers import PENDING_SUFFIX, run_docker
from loadbalancer.cli.compose.reading.observed import ObservedProject, get_name, is_running
from loadbalancer.cli.compose.reading.project import ComposeProject, Container
from loadbalancer.cli.compose.steps import removal
from loadbalancer.cli.errors import CommandError, DetachedError
from loadbalancer.util.clock_and_random import wall_time
from loadbalancer.util.processes import may_be_running

UNDO_LABEL = "loadbalancer.compose.undo"
"""The label with the `UndoRecord` of the transaction that has created a load balancer."""

MAX_TRANSACTION_SECONDS = 3600
"""After this time, the `up` that has started a transaction is presumed dead."""

_SIGNALS = [getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)]


class UpInterruptedError(CommandError):
    """A signal has ended `up`."""

    exit_code = 130


class ConcurrentUpError(CommandError):
    """Another `up` has begun a transaction since this one has looked."""

    def __init__(self) -> None:
        super().__init__(
            "another `up` is deploying this project; wait for it, and then run `up` again",
            code=ErrorCode.DEPLOYMENT_IN_PROGRESS,
        )


class ClientProcess(BaseModel):
    """The `up` that runs a transaction."""

    host: str
    pid: int
    started_at: float

    @classmethod
    def get_current(cls) -> "ClientProcess":
        return cls(host=socket.gethostname(), pid=os.getpid(), started_at=wall_time())

    def may_be_running(self) -> bool:
        if wall_time() - self.started_at > MAX_TRANSACTION_SECONDS:
            return False
        return self.host != socket.gethostname() or may_be_running(self.pid)


class UndoRecord(BaseModel):
    """What was there before a transaction. Containers are given by their IDs.

    Args:
        name: The final name of the new container.
        replaced: The old containers, starting with that of the web service.
        running: Those of them that were running.
        is_takeover: Whether plain Compose ran the web service, and not an earlier load balancer.
        replicas: The containers that the fleet already had.
        workers: The services among those that were running as workers.
        proxies: The services that must look the web service up again.
    """

    name: str
    fleet: str
    replaced: list[str]
    running: list[str]
    is_takeover: bool
    replicas: list[str]
    workers: list[str]
    proxies: list[str]
    client: ClientProcess | None = None


def check_abandoned(pending: Container) -> None:
    """Raise `CommandError` if the `up` that has created a pending container may still be working on it."""
    client = UndoRecord.model_validate_json(get_labels(pending)[UNDO_LABEL]).client
    if client is not None and client.may_be_running():
        raise CommandError(
            f"another `up` (process {client.pid} on {client.host}) may still be deploying this project; "
            "wait for it, or pass --yes if it has ended",
            code=ErrorCode.CONFIRMATION_REQUIRED,
        )


class Transaction:
    """The replacement of one web service's containers.

    The caller creates the new container and calls `switch` in a `with` block. The end of the block commits
    the transaction, and any exception rolls it back.
    """

    def __init__(self, project: ComposeProject, record: UndoRecord) -> None:
        self._project = project
        self._record = record
        self._is_switching = False
        self._is_committed = False

    @property
    def container(self) -> str:
        """The current name of the new container."""
        return self._record.name + ("" if self._is_committed else PENDING_SUFFIX)

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if self._is_committed:
            return
        if error is None:
            self.commit()
            return

        # Another `up` has created the new container first. A rollback would remove that one's container.
        if not self._is_switching and self._is_name_taken():
            raise ConcurrentUpError from None

        try:
            self.roll_back()
            state = "started them again" if self._record.running else "left them stopped"
            outcome = f"`up` has kept the previous containers, and has {state}"
        except CommandError as failure:
            outcome = f"`up` cannot restore the previous containers ({failure}); run `{Command('up')}` again"
        if isinstance(error, DetachedError) and not self._record.is_takeover:
            outcome += (
                "; the previous load balancer continues the deployment, as `status` shows; while it runs, "
                "`rollback` aborts it"
            )

        if isinstance(error, KeyboardInterrupt | DetachedError):
            raise UpInterruptedError(f"interrupted; {outcome}") from None
        if isinstance(error, UpInterruptedError):
            raise UpInterruptedError(f"{error}\n{outcome}") from None
        if isinstance(error, CommandError):
            raise CommandError(f"{error}\n{outcome}", code=error.code) from None

    def _is_name_taken(self) -> bool:
        """Return whether the container with the pending name belongs to another transaction."""
        template = f'--format={{{{index .Config.Labels "{UNDO_LABEL}"}}}}'
        try:
            record = run_docker("container", "inspect", template, self.container)
        except CommandError:
            return False
        return record != self._record.model_dump_json()

    def switch(self) -> None:
        """Stop the old containers, and start the new one."""
        self._is_switching = True
        apply_to_containers("stop", self._record.running)
        run_docker("start", self.container)
        connection.wait_until_ready(connection.build_container_url(self.container))

    def commit(self) -> None:
        """Remove the old containers. Their anonymous volumes stay, because the replicas use them."""
        pending = self.container
        with ignore_signals():
            self._is_committed = True
            remove_containers(self._record.replaced)
            run_docker("rename", pending, self._record.name)

    def roll_back(self) -> None:
        """Restore the old containers. The new one goes last, so that a failed rollback can be repeated."""
        record = self._record
        with ignore_signals():
            listing = run_docker("ps", "--all", "--no-trunc", "--format={{.ID}} {{.Names}}").split()
            running = [id for id in record.running if id in listing]

            # An interrupt may have ended `docker stop`. The engine then completes that stop, and ignores a
            # start until it has, so a second stop waits for it.
            if self._is_switching:
                apply_to_containers("stop", running)
                if self.container in listing:
                    self._stop_new_containers()

            apply_to_containers("start", running)
            if self._is_switching:
                apply_to_containers("restart", list(self._project.find_running(record.proxies)))
            remove_containers([self.container])

            # Workers of an earlier load balancer were still running, and the failed version may have
            # replaced them. Compose provides those that are missing now.
            if record.is_takeover and record.workers:
                self._project.run(
                    *("up", "--detach", "--no-deps", "--no-recreate", *record.workers),
                    failure="Compose cannot start the workers",
                )

        if record.replaced[0] in running and not record.is_takeover:
            connection.wait_until_ready(connection.build_container_url(record.replaced[0]))

    def _stop_new_containers(self) -> None:
        # A graceful stop would also stop the replicas, which an earlier load balancer is about to adopt.
        with suppress(CommandError):  # It may not be running.
            run_docker("kill", self.container)
        run_docker("stop", self.container)

        if self._record.is_takeover:
            added = [
                id for id in removal.list_replicas(self._record.fleet) if id not in self._record.replicas
            ]
            apply_to_containers("stop", added)
            remove_containers(added)

    @classmethod
    def recover(cls, project: ComposeProject, observed: ObservedProject, pending: Container) -> bool:
        """End the transaction of an `up` that was killed, and return whether it was committed.

        A container that serves is kept. It may have done so for weeks, and its data may no longer suit the
        old code.
        """
        record = UndoRecord.model_validate_json(get_labels(pending)[UNDO_LABEL])
        transaction = cls(project, record)
        containers = {container["Id"]: container for container in observed.containers}

        # Without the old container, the commit had begun, and there is nothing left to restore.
        old = containers.get(record.replaced[0])
        if old is None or _is_serving(pending):
            transaction.commit()
            return True

        transaction._is_switching = is_running(pending) or not is_running(old)
        transaction.roll_back()
        return False


def _is_serving(load_balancer: Container) -> bool:
    if not is_running(load_balancer):
        return False

    url = connection.build_container_url(get_name(load_balancer))
    try:
        connection.wait_until_ready(url)
        with AdminClient(url) as client:
            services = client.for_any_release().get_status()["services"]
    except CommandError:
        return False
    return any(row["version"] and row["state"] not in ("down", "starting") for row in services)


@contextmanager
def removing_on_success(
    containers: Sequence[Container], release: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Like `stopping`, but it removes the containers if the block succeeds."""
    with stopping(containers, release):
        yield
    remove_containers([container["Id"] for container in containers])


@contextmanager
def stopping(containers: Sequence[Container], release: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Stop containers for the block, and start them again if it fails.

    Args:
        release: Stops whatever has taken their volumes or ports, before they start again.
    """
    running = [container["Id"] for container in containers if is_running(container)]
    try:
        apply_to_containers("stop", running)
        yield
    except DetachedError:
        raise  # The deployment continues, and must not meet the old containers.
    except BaseException:
        if running:
            with ignore_signals():
                release()
                apply_to_containers("restart", running)  # Unlike a start, this waits for an interrupted stop.
        raise


def apply_to_containers(command: str, ids: Sequence[str]) -> None:
    """Run a command such as `docker stop` on the containers, if there are any."""
    if ids:
        run_docker(command, *ids)


def remove_containers(ids: Sequence[str]) -> None:
    if ids:  # With --force, a container that is already gone is no error.
        run_docker("rm", "--force", *ids)


def interrupt_on_signals() -> AbstractContextManager[None]:
    """Treat a cancelled CI job and a closed terminal like Ctrl-C, so that they roll back too."""
    return _handle_signals(signal.default_int_handler)


def ignore_signals() -> AbstractContextManager[None]:
    return _handle_signals(signal.SIG_IGN)


@contextmanager
def _handle_signals(handler: Callable[[int, FrameType | None], object] | signal.Handlers) -> Iterator[None]:
    # A signal that is already ignored, as under nohup, stays ignored.
    numbers = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    previous = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, original in previous.items():
            signal.signal(number, original)
