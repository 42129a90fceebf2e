"""Makes the web services of a project change as one, although each has a load balancer of its own.

Each load balancer waits just before the update that would make its part final, as the services of one load
balancer do (`platform.plan.change_groups`). The client only passes on the result.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TypeVar

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.compose.steps.transaction import UpInterruptedError, ignore_signals
from loadbalancer.cli.errors import CommandError, DetachedError, raise_together
from loadbalancer.cli.follow.interruption import mark_change_as_sent
from loadbalancer.cli.output.steps import Step
from loadbalancer.util.clock_and_random import new_token

T = TypeVar("T")


class SharedChange:
    """One `up` or `rollback`.

    Args:
        noun: What messages call the change.
    """

    def __init__(self, project: str, noun: str = "change") -> None:
        self._project = project[:63]
        self._noun = noun
        self._id = new_token(4)
        self._undecided: dict[str, AdminClient] = {}
        self._unreached: dict[str, CommandError] = {}
        self._failure = f"the {noun} of another service has failed"

    def run(self, parts: Iterable[AbstractContextManager[None]]) -> None:
        """Begin the parts in turn, and make them final if all succeed. Each consists of `taking_part`, and of
        whatever else must be undone with it.
        """
        with ExitStack() as undo:
            begun = []
            for part in parts:
                begun.append(undo.enter_context(ExitStack()))
                begun[-1].enter_context(part)
            self._commit()

            # The versions are final now, so an error in one part must not undo the rest of another.
            errors = []
            for stack in begun:
                try:
                    stack.close()
                except CommandError as error:
                    errors.append(error)

        raise_together(errors)

    @contextmanager
    def taking_part(
        self, name: str, client: AdminClient, begin: Callable[[str], T], follow: Callable[[T], None]
    ) -> Iterator[None]:
        """Begin the part of a web service. It is undone if the block fails before the change is final.

        Args:
            begin: Sends the request, given the ID of the change.
            follow: Shows how the part ends, given the response, and raises `CommandError` if it is undone.
        """
        mark_change_as_sent()
        self._undecided[name] = client
        response = None
        try:
            response = begin(self._id)
            yield
        except (KeyboardInterrupt, DetachedError, UpInterruptedError) as error:
            if name not in self._undecided:
                raise
            self._decide(name, f"the {self._noun} was interrupted")
            outcome = f"{name}: the {self._noun} is undone, unless its version has run on a volume of its own"
            raise UpInterruptedError(f"{str(error) or 'interrupted'}\n{outcome}") from None
        except CommandError as error:
            if name not in self._undecided:
                raise
            try:
                self._decide(name, self._failure)
                if response is not None:
                    follow(response)
            except CommandError as result:
                raise CommandError(f"{error}\n{result}", code=error.code) from None
            raise

        if (cause := self._unreached.get(name)) is not None:
            message = f"{name}: the {self._noun} could not be made final: {cause}; run the command again"
            raise CommandError(message, code=cause.code)
        follow(response)

    def check(self) -> None:
        """Wait for the parts that have begun, and raise `CommandError` if one has failed."""
        for name, client in self._undecided.items():
            with Step(f"waiting for {name}"):
                is_ready = client.wait_for_shared_change(self._project, self._id)
            if not is_ready:
                self._failure = f"the {self._noun} of {name} has failed"
                raise CommandError(self._failure, code=ErrorCode.DEPLOYMENT_FAILED)

    def _commit(self) -> None:
        """Make all parts final, unless one has failed, as it still can while it waits."""
        self.check()
        with ignore_signals():
            for name in list(self._undecided):
                # Another part may be final already, so one error must not keep the rest from finishing.
                try:
                    self._decide(name, "")
                except CommandError as error:
                    self._unreached[name] = error

    def _decide(self, name: str, failure: str) -> None:
        self._undecided.pop(name).decide_shared_change(self._project, self._id, failure)
