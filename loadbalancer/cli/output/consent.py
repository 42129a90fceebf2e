"""Asks the user to consent to what a change costs, and sends the change with that answer."""

from collections.abc import Callable, Collection, Iterable
from typing import TypeVar

import click

from loadbalancer.api.consent import COSTS, FULL_CONSENT, Cost, format_item
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import PlanNote, describe_costs
from loadbalancer.api.problems import Problem
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output import plan_notes

_Result = TypeVar("_Result")

_MAX_ITEMS = 50
"""More items than these may not fit into a URL."""


class Consent:
    """The costs that the user of one command has accepted.

    Args:
        yes: Whether the command has `--yes`, which accepts all of them.
    """

    def __init__(self, *, yes: bool) -> None:
        self._yes = yes
        self._accepted: dict[str, Cost] = {}
        self._printed: set[tuple[str | None, str]] = set()

    @property
    def parameter(self) -> str:
        """The value of a request's parameter `consent`."""
        if self._yes:
            return FULL_CONSENT
        items = self._accepted if len(self._accepted) <= _MAX_ITEMS else set(self._accepted.values())
        return ",".join(sorted(items))

    def run(self, plan: Callable[[], Iterable[PlanNote]], send: Callable[[str], _Result]) -> _Result:
        """Print the notes of a dry run, ask about their costs, and send the change.

        Args:
            plan: Makes the dry run. It is called again if the server finds a cost that is new.
            send: Takes the parameter `consent`.
        """
        self.review(plan())
        return self.send(plan, send)

    def send(
        self,
        plan: Callable[[], Iterable[PlanNote]],
        send: Callable[[str], _Result],
        outcome: str = "nothing changed",
    ) -> _Result:
        """Like `run`, but make a dry run only if the server refuses the change."""
        while True:
            try:
                return send(self.parameter)
            except CommandError as error:
                # Each round needs a new answer, so the loop ends.
                if error.code is not ErrorCode.CONFIRMATION_REQUIRED or not self.review(plan(), outcome):
                    raise

    def review(self, notes: Iterable[PlanNote], outcome: str = "nothing changed") -> bool:
        """Print the notes that the user has not seen, and `ask` about them."""
        notes = list(notes)
        self.show(notes)
        return self.ask(notes, outcome)

    def show(self, notes: Iterable[PlanNote]) -> None:
        """Print the notes that the user has not seen."""
        new = {(note["service"], note["message"]): note for note in notes}
        plan_notes.print_notes(note for key, note in new.items() if key not in self._printed)
        self._printed.update(new)

    def carry_over(self, services: Collection[str], name: str) -> None:
        """Accept for the service `name` what has been accepted for any of `services`."""
        for cost in COSTS:
            if any(format_item(service, cost) in self._accepted for service in services):
                self._accepted[format_item(name, cost)] = cost

    def ask(self, notes: Iterable[PlanNote], outcome: str = "nothing changed") -> bool:
        """Ask about the costs of the printed `notes` that are new, and return whether there were any.

        Raises:
            CommandError: The user has declined, or there is no terminal.
        """
        costs = [(format_item(note["service"], note["cost"]), note) for note in notes if "cost" in note]
        new = [note for item, note in costs if item not in self._accepted]
        if self._yes or not new:
            return False

        consequence = describe_costs(new)
        if not (plan_notes.has_terminal() and click.confirm(f"This will {consequence}. Continue?", err=True)):
            raise CommandError(
                Problem(f"this would {consequence}, so {outcome}", "to continue anyway, pass --yes"),
                code=ErrorCode.CONFIRMATION_REQUIRED,
            )

        self._accepted |= {item: note["cost"] for item, note in costs}
        return True
