"""Finds the changes that take requests out of an access control, which need consent. No I/O.

That happens in two ways, and both are easy to miss. A service loses a key, because a lost line looks like a
deleted one. Or a path moves to another service, which inherits nothing from the first.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase

from loadbalancer.api.commands import Command
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Remedy
from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.config.published_directories import contains_own_code
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.platform.plan.access_map import AccessMap, Opening, list_protections
from loadbalancer.platform.plan.change import ChangePlan, Edit, Trigger
from loadbalancer.platform.plan.checks.open_services import advise_on_public
from loadbalancer.platform.plan.facts import Switch
from loadbalancer.platform.plan.renaming import get_former_name
from loadbalancer.platform.state.service_list import ServiceEntry, index_by_name

_VARIABLE_ADVICE = "if a variable such as LB_BASIC_AUTH has set it, set that again"


def check_plan(plan: ChangePlan) -> Iterator[Finding]:
    """Yield a finding for the paths that lose their entry of `private`, or their last protection."""
    addresses: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for opening in _find_openings(plan):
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
            remedies = [f"unless that is intended, give {new_name} that control, or a route table with it"]
        yield _make_finding(plan, new_name, text, remedies)


def _find_openings(plan: ChangePlan) -> Iterator[Opening]:
    yield from plan.access_before.find_openings(plan.access_after)

    # A service takes its content to a new address, and brings it back after `down` or under a new name. It is
    # therefore also compared with what its former controls would protect there.
    moved = {
        name: replace(service, entry=service.entry.with_options(controls))
        for name, service in plan.after.items()
        if service is not plan.before.get(name) and (controls := _find_former_controls(plan, service.entry))
    }
    if moved:
        yield from AccessMap({**plan.after, **moved}).find_openings(plan.access_after)


def _find_former_controls(plan: ChangePlan, entry: ServiceEntry) -> RequestOptions | None:
    """Return the options with which a service has last served, if it had access controls at other routes."""
    if (old := plan.before.get(entry.name)) is not None:
        has_moved = old.entry.access and not old.entry.has_same_routes(entry)
        return RequestOptions.select(old.entry.options) if has_moved else None

    former = None if entry.name in plan.state.retired else get_former_name(entry)
    options = plan.state.retired_options.get(former.service if former else entry.name)
    return RequestOptions.select(options) if options else None


def check_deployment(plan: ChangePlan) -> Iterator[Finding]:
    """Yield a finding if new code would serve without a control whose own deployment has failed."""
    wanted = index_by_name(plan.state.wanted)
    for name, (running, version) in plan.request.targets.items():
        if not (running and version and version.number > running.number and name in wanted):
            continue

        service = plan.after[name]
        protected = service.entry.with_options(RequestOptions.select(wanted[name].options))
        intended = AccessMap({name: replace(service, entry=protected)})
        openings = intended.find_openings(AccessMap({name: service}))
        if keys := ", ".join(dict.fromkeys(opening.control.key for opening in openings)):
            text = (
                f"this version would serve without {keys}, because the change that adds it is not in effect"
            )
            remedy = Remedy(
                "to deploy both, repeat that", Command("up" if service.entry.project else "apply")
            )
            yield _make_finding(plan, name, text, [remedy])


def check_rollback(switch: Switch) -> Iterator[Finding]:
    """Yield a finding if `static` would serve the program again, as an earlier release has allowed."""
    if _publishes_code(switch.target.spec) and not _publishes_code(switch.running.spec):
        text = f"version {switch.target.number} lets visitors download the code of its program through static"
        yield Finding(Kind.WARNING, switch.name, text, cost="access")


def _publishes_code(spec: ServiceSpec) -> bool:
    has_program = spec.has_web or bool(spec.processes or spec.cron)
    return has_program and any(contains_own_code(directory, spec.folder) for _, directory in spec.static)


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

    # A `public` that was there before says nothing about this edit, which may have lost a line.
    was_public = name in plan.before and plan.before[name].entry.options.public
    may_declare = is_unattended and not was_public
    if service.is_sample or (may_declare and service.entry.options.public):
        return Finding(Kind.WARNING, name, text)

    if may_declare:
        remedies = [*remedies, advise_on_public(service.entry)]
    return Finding(Kind.WARNING, name, text, remedies, cost="access")
