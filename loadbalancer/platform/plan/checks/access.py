"""Finds the changes that take requests out of an access control, which need consent. No I/O.

That happens in two ways, and both are easy to miss. A service loses a key, because a lost line looks like a
deleted one. Or a path moves to another service, which inherits nothing from the first.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.platform.plan.access_map import Opening, list_protections
from loadbalancer.platform.plan.change import ChangePlan, Edit, Trigger
from loadbalancer.platform.plan.checks.open_services import advise_on_public

_VARIABLE_ADVICE = "if a variable such as LB_BASIC_AUTH has set it, set that again"


def check_plan(plan: ChangePlan) -> Iterator[Finding]:
    """Yield a finding for the paths that lose their entry of `private`, or their last protection."""
    addresses: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for opening in plan.access_before.find_openings(plan.access_after):
        if not _is_declared(plan, opening):
            names = opening.closed.entry.name, opening.open.entry.name
            addresses[*names, opening.control.key].append(opening.address)

    for (old_name, new_name, key), opened in addresses.items():
        listed = ", ".join(
            "the whole site" if address == "*" else address for address in dict.fromkeys(opened)
        )
        if old_name == new_name:
            text = f"this change removes {key}, which opens {listed}"
            remedies = ["unless that is intended, put it back"]
            remedies += [_VARIABLE_ADVICE] if plan.request.trigger is Trigger.START else []
        else:
            text = f"this change opens {listed}, because it gets those requests without {key} of {old_name}"
            remedies = [f"unless that is intended, give {new_name} that control too"]
        yield _make_finding(plan, new_name, text, remedies)


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    """Yield a finding for what loosens a service that stays protected."""
    if edit.change is None or edit.name not in plan.before:
        return
    old, new = (side[edit.name].entry.options for side in (plan.before, plan.after))

    # The application still trusts these headers, and a signed-in client could now forge them.
    kept = [name.lower() for name in new.forward_auth_header]
    lost = [name for name in old.forward_auth_header if not any(fnmatchcase(name.lower(), p) for p in kept)]
    if lost and new.forward_auth:
        text = f"this change removes {', '.join(lost)} from forward-auth-header, which lets clients set it"
        yield _make_finding(plan, edit.name, text, ["unless that is intended, put it back"])

    # Nothing tells a deleted password from one whose variable is missing in another shell.
    if plan.request.trigger is Trigger.START and new.is_protected:
        before, after = ({protection.key for protection in list_protections(side)} for side in (old, new))
        if after < before and "basic-auth" in before - after:
            yield _make_finding(plan, edit.name, "this start lacks the password", [_VARIABLE_ADVICE])


def _is_declared(plan: ChangePlan, opening: Opening) -> bool:
    """Return whether the user has asked for just this opening, so that a question would only repeat it."""
    old, new = opening.closed, opening.open
    if opening.control.is_private or not plan.request.trigger.edits_configuration:
        return False

    # A Compose project's own load balancer has asked about the controls that it has lost.
    if old.entry.name == new.entry.name:
        return bool(old.entry.options.protected_upstream_paths)

    # A webhook gets a path inside a site that stays.
    return old.route in plan.access_after.routes and plan.access_after.is_open_on_purpose(new.entry)


def _make_finding(plan: ChangePlan, name: str, text: str, remedies: Sequence[str]) -> Finding:
    """Return a finding that needs consent, unless the service has nothing to protect or has consented."""
    service = plan.after[name]
    is_unattended = plan.request.trigger in (Trigger.START, Trigger.RELOAD)
    if service.is_sample or (is_unattended and service.entry.options.public):
        return Finding(Kind.WARNING, name, text)

    if is_unattended:
        remedies = [*remedies, advise_on_public(service.entry)]
    return Finding(Kind.WARNING, name, text, remedies, cost="access")
