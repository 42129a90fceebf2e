"""Refuses a change whose request has not consented to what it costs. No I/O."""

from collections.abc import Iterable
from typing import Annotated

from pydantic import Field

from loadbalancer.api.commands import Command
from loadbalancer.api.consent import COSTS, accepts, format_item
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, to_notes
from loadbalancer.api.plan import describe_costs, format_note
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.errors import ConflictError
from loadbalancer.platform.state.config_file import NO_FILE

_ITEM = rf"([^:,]+:)?({'|'.join(COSTS)})"

ConsentParameter = Annotated[
    str,
    Field(
        pattern=rf"^({_ITEM}(,{_ITEM})*)?$",
        description="comma-separated costs that the change may have, each as SERVICE:KIND, or as KIND for "
        f"every service; the kinds are {', '.join(COSTS)}",
    ),
]


def require_consent(findings: Iterable[Finding], consent: str) -> None:
    """Raise `ConflictError` if a finding has a cost that the parameter `consent` does not list."""
    missing = [
        (finding, finding.cost)
        for finding in findings
        if finding.cost and not accepts(consent, finding.service, finding.cost)
    ]
    if not missing:
        return

    notes = to_notes(finding for finding, _ in missing)
    reasons = "; ".join(map(format_note, notes))
    items = ",".join(dict.fromkeys(format_item(finding.service, cost) for finding, cost in missing))
    problem = Problem(
        f"this would {describe_costs(notes)}, so nothing changed: {reasons}",
        f"to continue anyway, add {items} to the parameter `consent`",
    )
    raise ConflictError(problem, code=ErrorCode.CONFIRMATION_REQUIRED)


def describe_refusals(findings: Iterable[Finding], file: str) -> list[Problem]:
    """Return for each service with a cost why a start or SIGHUP has not applied `file`, and the ways out."""
    costs: dict[str | None, list[Finding]] = {}
    for finding in findings:
        if finding.cost:
            costs.setdefault(finding.service, []).append(finding)

    subject = "the options of `serve`, which has no file" if file == NO_FILE else "it as it is"
    return [
        Problem(
            f"the edit of {service} is refused, and the previous configuration stays: "
            + "; ".join(finding.text for finding in found),
            *dict.fromkeys(remedy for finding in found for remedy in finding.remedies),
            Remedy(f"to accept {subject}, run", Command("apply", ["--yes", file])),
        )
        for service, found in costs.items()
    ]
