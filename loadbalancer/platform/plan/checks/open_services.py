"""Refuses an open service inside a protected one, unless it is open on purpose. No I/O.

Nothing tells such a *leak* from a webhook, so one that runs keeps serving, and `status` names it.
"""

from collections.abc import Iterable, Iterator, Sequence

from loadbalancer.api.advice import cite_page
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan.access_map import AccessMap, Opening, list_protections
from loadbalancer.platform.plan.change import ChangePlan, Trigger
from loadbalancer.platform.state.config_file import UNKNOWN_FILE, advise_on_fix
from loadbalancer.platform.state.service_list import ServiceEntry


def check_plan(plan: ChangePlan) -> Iterator[Finding]:
    """Yield a warning for each service that the change leaves open, but is not refused for.

    Raises:
        ConflictError: A service of the change would have a leak.
    """
    if not (leaks := group_leaks(plan.access_after)):
        return

    subjects, known = _list_subjects(plan), group_leaks(plan.access_before)

    # To refuse a new control for the sake of a neighbor would leave even more open.
    adds_protection = _adds_protection(plan)

    # If only a rollback has opened a service, its file has nothing to fix.
    protected = {edit.name for edit in plan.edits if edit.entry.options.is_protected}
    refused = [
        leak
        for name in leaks.keys() & subjects
        for leak in leaks[name]
        if not (adds_protection and _was_open(plan.access_before, leak))
        and (leak.control.is_private or name not in protected)
    ]
    if refused:
        describe = describe_stored_leaks if plan.request.trigger is Trigger.DEPLOY else describe_leaks
        raise ConflictError(describe(refused), code=ErrorCode.SERVICE_UNPROTECTED)

    for name, found in leaks.items():
        if name in subjects - protected or name not in known:
            problem = describe_leaks(found)
            yield Finding(Kind.WARNING, None, problem.summary, problem.remedies)


def group_leaks(access: AccessMap) -> dict[str, list[Opening]]:
    """Return the leaks by the name of the open service."""
    leaks: dict[str, list[Opening]] = {}
    for leak in access.find_leaks():
        leaks.setdefault(leak.open.entry.name, []).append(leak)
    return leaks


def _list_subjects(plan: ChangePlan) -> set[str]:
    """Return the services that the request must not leave with a leak."""
    request = plan.request
    if request.trigger is Trigger.DEPLOY:
        return {*request.targets}

    # A start or SIGHUP has the whole file, whatever the user has edited.
    is_sent = request.trigger in (Trigger.UP, Trigger.APPLY)
    return {edit.name for edit in plan.edits if is_sent or edit.change is not None}


def _adds_protection(plan: ChangePlan) -> bool:
    for name in plan.after.keys() & plan.changed_services:
        old = list_protections(plan.before[name].entry.options) if name in plan.before else []
        if any(protection not in old for protection in list_protections(plan.after[name].entry.options)):
            return True
    return False


def _was_open(before: AccessMap, leak: Opening) -> bool:
    """Return whether the service has already had that route, without a control or `public` for the leak."""
    old = before.routes.get(leak.open.route)
    if old is None or old.entry.name != leak.open.entry.name or not before.services[old.entry.name].has_site:
        return False
    return not (old.entry.options.public or old.keeps(leak.control, leak.sample))


# Messages


def describe_leaks(leaks: Iterable[Opening]) -> Problem:
    """Return what is open, and what the user can write."""
    leaks = sorted(leaks, key=lambda leak: leak.open.entry.name)
    summary = "\n".join(dict.fromkeys(map(_describe_leak, leaks)))
    remedies = [remedy for leak in leaks for remedy in _advise_on_protection(leak)]
    remedies += (advise_on_public(leak.open.entry) for leak in leaks if not leak.control.is_private)
    return Problem(summary, *dict.fromkeys(remedies))


def describe_stored_leaks(leaks: Sequence[Opening], file: str = UNKNOWN_FILE) -> Problem:
    """Like `describe_leaks`, for one running service. `file` is the result of `find_config_file`."""
    is_project = bool(leaks[0].open.entry.project)
    advice = f"deployments of {leaks[0].open.entry.name} are refused meanwhile; make that edit"
    remedy = advise_on_fix(file, advice, is_project=is_project)
    return Problem(describe_leaks(leaks), remedy)


def advise_on_public(entry: ServiceEntry) -> Remedy:
    # At the end of a table, the line could belong to `env` or to a route.
    place = "begin its table with the line"
    if entry.name == DEFAULT_SERVICE and not entry.project:
        place = "set LB_PUBLIC=true for `serve`, or begin the file with the line"
    return Remedy(f"if {entry.name} is meant for everybody, {place}", "public = true")


def _is_beside(leak: Opening) -> bool:
    """Return whether the protected service has a host of its own, and the open one has none."""
    return bool(leak.closed.route[0]) and not leak.open.route[0]


def _describe_leak(leak: Opening) -> str:
    name, other = leak.open.entry.name, leak.closed.entry.name
    if _is_beside(leak):
        return f"{name} has no host, so it is open at the server's own address, although {other} is protected"
    return f"{name} leaves {leak.address} open, although {other} protects it with {leak.control.key}"


def _advise_on_protection(leak: Opening) -> Iterator[str]:
    name, other, table = leak.open.entry.name, leak.closed.entry, leak.control.path
    if leak.control.is_private:
        yield f'to block that path, add "{table}" to private of {name}; otherwise remove it from {other.name}'
    elif table in other.options.route and table.startswith(f"{leak.open.route[1]}/"):
        yield f'to protect that path, copy the table route."{table}" from {other.name} to {name}'
    else:
        yield f"to protect {name}, give it allow, basic-auth or forward-auth"

    if _is_beside(leak):
        yield Remedy(
            f"if only other services call it, see {cite_page('docs/guides/multiple-services.md')}, and set",
            "web = false",
        )
