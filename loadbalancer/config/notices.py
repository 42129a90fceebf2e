"""Notices, which warn of a valid setting that does not do what it seems to do.

A notice is a guess. It refuses nothing, and changes no exit status, health check or `status`. Any string can
be one.
"""

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.plan import PlanNote


def to_finding(notice: str) -> Finding:
    return Finding(Kind.WARNING, None, str(notice))


def to_plan_note(notice: str) -> PlanNote:
    """Return a notice in the form in which the server sends it, and a command prints it."""
    return to_finding(notice).to_note()
