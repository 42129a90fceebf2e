"""Puts the evidence about a new version into words."""

from collections import Counter

from loadbalancer.api.problems import Problem
from loadbalancer.fleet.rules.reason_codes import Reason
from loadbalancer.platform.deploy.verdict.error_rates import list_suspects
from loadbalancer.platform.deploy.verdict.evidence import Evidence
from loadbalancer.util.printable import make_printable

_MAX_NAMED_ENDPOINTS = 3


def compare_failures(evidence: Evidence) -> str:
    """Say how often each version has failed, and where the new one has."""
    old = str(evidence.old) if evidence.old.total else "had no requests"
    return f"the new version failed {evidence.new}, the old one {old}{_name_endpoints(evidence)}"


def explain_extension(evidence: Evidence, limit: float) -> str:
    """Say why the monitoring continues for up to `limit` seconds."""
    return f"{compare_failures(evidence)}; waiting up to {limit:g} s to see whether that continues"


def explain_rollback(evidence: Evidence) -> str:
    """Return the reason for a rollback after failed requests, which an outage may have caused instead."""
    if not evidence.has_old_served:
        return compare_failures(evidence)

    remedy = "if the old version now fails in the same way, deploy again"
    if evidence.bake:
        remedy += ", if need be with `bake = 0`"
    return Reason(Problem(compare_failures(evidence), remedy))


def explain_ejection(evidence: Evidence) -> str:
    """Return the reason for a rollback after an ejection."""
    return evidence.ejection + _name_endpoints(evidence)


def explain_refusals(evidence: Evidence) -> Reason:
    """Return the reason for a rollback after refused WebSockets."""
    old, new = evidence.websockets.old, evidence.websockets.new
    problem = Problem(
        f"the new version refused {new.failures} of {new.total} WebSocket handshakes, "
        f"the old one {old.failures} of {old.total}",
        "check the path and the allowed origins of its WebSockets",
        "if the logins of their clients have expired, deploy again",
        "if it is meant to refuse them, deploy it once with `bake = 0`",
    )
    return Reason(problem)


def _name_endpoints(evidence: Evidence) -> str:
    """Return a clause with the worst suspects, or else with any failures, or "" if none is known."""
    # A bot's errors, which the old version has too, would crowd out the endpoints that the verdict is about.
    suspects = set(list_suspects(evidence))
    known = ((key, each) for key, each in evidence.history.endpoints.items() if key and each.new)
    endpoints = Counter({key: each.new for key, each in known if each in suspects or not suspects})

    names = [
        make_printable(f"{method} {path} got {status}")
        for (method, path, status), _ in endpoints.most_common(_MAX_NAMED_ENDPOINTS)
    ]
    if len(endpoints) > len(names):
        names.append("and others failed too")

    label = "new or more frequent: " if suspects else ""
    return f"; {label}{', '.join(names)}" if names else ""
