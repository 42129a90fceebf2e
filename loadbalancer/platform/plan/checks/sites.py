"""Says what visitors will notice of a change, from the comparison in `effects`. No I/O.

What an edit has plainly asked for gets a note. What it does as a side effect gets a warning with a remedy.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from loadbalancer.api.advice import cite_page
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Remedy
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.procfile import RELEASE, strip_procfile
from loadbalancer.config.service_spec import WEB, ServiceSpec
from loadbalancer.platform.plan.change import ChangePlan
from loadbalancer.platform.plan.effects import Effects, Move, ServingService, WebLoss, may_imply_procfile


def check_plan(plan: ChangePlan) -> Iterator[Finding]:
    return check_effects(plan.effects)


def check_effects(effects: Effects) -> Iterator[Finding]:
    """Yield the notes about the processes that a change removes, and the requests that it sends elsewhere."""
    for name, new in effects.after.items():
        old = effects.before.get(name)
        if name not in effects.web_losses:
            yield from _check_unused_folder(old, new)
        if old is None or old.spec is None or new.spec is None:
            continue

        if name in effects.web_losses:
            yield _describe_web_loss(effects, name, old.spec, new.spec)
        else:
            yield from _check_static_site(effects, name, old.spec, new.spec)
        yield from _check_lost_procfile(effects, name, old.spec, new.spec)

    yield from _check_addresses(effects)


# Processes


def _describe_web_loss(effects: Effects, name: str, old: ServiceSpec, new: ServiceSpec) -> Finding:
    before, loss = effects.before[name], effects.web_losses[name]

    if loss is WebLoss.SAMPLE:
        requests = _describe_requests(before.entry.routes, effects.before.values())
        summary = f"the service names no program of its own, so the sample will get {requests}"
    else:
        summary = "the web process and its replicas are removed"
        if loss is WebLoss.INFERRED:
            summary += f", because the service has {_describe_other_work(new)} but names no web process"

        # `_check_addresses` names the addresses that another service takes.
        taken = {move.route for move in effects.moves if move.new and move.new.name != name}
        if routes := [route for route in before.entry.routes if route not in taken]:
            summary += f"; {_describe_404(effects, routes, ['its static files'] if new.static else [])}"

    if loss is WebLoss.ORDERED:
        return Finding(Kind.NOTICE, name, summary)

    remedies = [_advise_on_web_process(name, old, new)]
    if loss is WebLoss.INFERRED and not new.static:
        remedies.append(Remedy("if the service needs no web process, set", "web = false"))

    # Neither a stopped site nor a sample has visitors to lose.
    if before.is_stopped or before.is_sample:
        return Finding(Kind.WARNING, name, summary, remedies)
    return Finding(Kind.LOSES_WEB_PROCESS, name, summary, remedies, cost="web_process")


def _describe_other_work(spec: ServiceSpec) -> str:
    if spec.processes:
        return "a worker"
    return "a cron job" if spec.cron else "static files"


def _advise_on_web_process(name: str, old: ServiceSpec, new: ServiceSpec) -> Remedy:
    """Return how to keep the program of `old`. A command or a URL may hold a secret, so none is quoted."""
    configured = strip_procfile(old)

    if not old.has_web:
        return Remedy("to keep the site, put `static` back")
    if old.upstream or (configured.command and not new.command):
        return Remedy(f"to keep the site, put `{'upstream' if old.upstream else 'command'}` back")

    if old.procfile and not new.procfile:
        line = _format_procfile_key(old)
    elif new.has_web:
        return Remedy("to keep the site, put `image` or `build` back")
    elif new.static:
        return Remedy("to run a program beside the static files, set `command`")
    else:
        line = "web = true"
    return _advise_on_line(name, "the site", line)


def _advise_on_line(name: str, kept: str, line: str) -> Remedy:
    # At the end of the file, the line would belong to the table of a cron job or a worker.
    place = "the file" if name == DEFAULT_SERVICE else "the service's table"
    return Remedy(f"to keep {kept}, begin {place} with the line", line)


def _format_procfile_key(spec: ServiceSpec) -> str:
    return f"procfile = {json.dumps(spec.procfile, ensure_ascii=False)}"


def _check_unused_folder(old: ServingService | None, new: ServingService) -> Iterator[Finding]:
    """Yield a warning if an uploaded folder gets the sample as its first web process."""
    if new.serves_sample and new.spec and new.spec.code and not (old and old.serves_sample):
        summary = "the sample will get its requests, because `web = true` names no program in a folder"
        remedy = 'to run your own, set `command`, or procfile = "Procfile"'
        yield Finding(Kind.WARNING, new.entry.name, summary, [remedy])


def _check_static_site(effects: Effects, name: str, old: ServiceSpec, new: ServiceSpec) -> Iterator[Finding]:
    """Yield a note if a service without a web process no longer has files for a URL prefix."""
    if new.has_web or not new.static:
        return

    kept = tuple(f"{prefix}/" for prefix, _ in new.static)
    if not all(f"{prefix}/".startswith(kept) for prefix, _ in old.static):
        yield Finding(Kind.NOTICE, name, _describe_404(effects, effects.after[name].entry.routes, kept))


def _check_lost_procfile(
    effects: Effects, name: str, old: ServiceSpec, new: ServiceSpec
) -> Iterator[Finding]:
    """Yield a note for the process types that go with the Procfile, because no key of the plan names them."""
    if new.procfile:
        return

    kept = {WEB, *(process.name for process in new.processes)}
    if effects.after[name].entry.options.release_command:
        kept.add(RELEASE)
    if not (removed := [process for process, _ in old.procfile_commands if process not in kept]):
        return

    # The note about a lost web process already has the remedy, if one is due.
    summary = f"the Procfile is no longer read, so these commands from it will not run: {', '.join(removed)}"
    if name in effects.web_losses or not may_imply_procfile(old):
        yield Finding(Kind.NOTICE, name, summary)
    else:
        yield Finding(Kind.WARNING, name, summary, [_advise_on_line(name, "them", _format_procfile_key(old))])


# Addresses


def _check_addresses(effects: Effects) -> Iterator[Finding]:
    """Yield a note for the addresses that will get 404, go to another service, or become public."""
    grouped: dict[tuple[str, str, bool], list[RouteKey]] = defaultdict(list)
    published: dict[str, list[RouteKey]] = defaultdict(list)
    has_hosts = _has_hosts(effects.after.values())

    for move in effects.moves:
        # Nobody misses the sample, or a service that has only workers.
        old = move.old.name if move.old and effects.before[move.old.name].has_site else ""
        new = move.new.name if move.new else ""

        # The note about a lost web process has named the addresses that are left without a service.
        if old and (new or old not in effects.web_losses):
            grouped[old, new, _is_shadowed(effects, move)].append(move.route)

        # A service without a host was no surprise while the one that had its requests had none either.
        had_no_host = old in effects.after and not effects.after[old].entry.hosts
        is_replaced = bool(old) and old not in effects.after
        if new and has_hosts and not (move.route[0] or had_no_host or is_replaced):
            published[new].append(move.route)

    for (old, new, is_shadowed), routes in grouped.items():
        yield _describe_move(effects, old, new, routes, is_shadowed=is_shadowed)
    for name, routes in published.items():
        if not effects.after[name].is_sample:
            yield _describe_publication(effects.after[name], routes)


def _is_shadowed(effects: Effects, move: Move) -> bool:
    """Return whether a service loses a path that it still names, because another one gets an exact host."""
    (host, path), old, new = move
    if old is None or new is None or old.name not in effects.after:
        return False

    kept = effects.after[old.name].entry
    return bool(host) and host not in old.hosts and path in kept.paths and path not in new.paths


def _describe_move(
    effects: Effects, old: str, new: str, routes: Sequence[RouteKey], *, is_shadowed: bool
) -> Finding:
    if not new:
        return Finding(Kind.NOTICE, old, _describe_404(effects, routes))

    requests = _describe_requests(routes, effects.after.values())
    summary = f"{requests} will go to {new} instead of {old}"
    if _is_taken_by_sample(effects, old, new):
        summary += f", and {new} runs the sample, because it names no program of its own"
        remedy = f"to serve your site there, move the keys that name its program into the table of {new}"
        return Finding(Kind.LOSES_WEB_PROCESS, new, summary, [remedy], cost="web_process")

    if is_shadowed:
        hosts = [*dict.fromkeys((*effects.after[old].entry.hosts, *(host for host, _ in routes)))]
        line = f"host = {json.dumps(hosts if len(hosts) > 1 else hosts[0])}"
        remedy = Remedy(f"to keep them, set this in the table of {old}", line)
        return Finding(Kind.WARNING, old, f"{summary}, because the host is matched before the path", [remedy])

    return Finding(Kind.NOTICE, old, summary)


def _is_taken_by_sample(effects: Effects, old: str, new: str) -> bool:
    """Return whether the sample takes a site's requests, instead of just getting what the site gives up."""
    before, after = effects.before.get(new), effects.after[new]
    is_unchanged = before is not None and before.serves_sample and before.entry.routes == after.entry.routes
    return after.serves_sample and not (is_unchanged or effects.before[old].serves_sample)


def _describe_404(effects: Effects, routes: Sequence[RouteKey], kept: Sequence[str] = ()) -> str:
    """Say that these routes will get 404, apart from `kept` and from the longer routes that will exist."""
    longer = [route[0] + path for route in routes for path in effects.list_served_below(route)]
    exceptions = f", except those for {', '.join([*kept, *longer])}," if kept or longer else ""
    return f"{_describe_requests(routes, effects.after.values())}{exceptions} will get 404"


def _describe_publication(service: ServingService, routes: Sequence[RouteKey]) -> Finding:
    entry, spec = service.entry, service.spec
    paths = [path for _, path in routes]
    scope = f" below {', '.join(paths)}" if all(paths) else ""
    reach = "at the server's own address, and for every host that no other service has"

    if entry.options.is_protected or entry.options.public:
        return Finding(Kind.NOTICE, entry.name, f"it has no `host`, so it gets the requests{scope} {reach}")

    # A plan does not read the Procfile, which may have only workers.
    is_uncertain = spec is not None and spec.procfile and not (spec.command or spec.static)
    subject = "any web process in its Procfile" if is_uncertain else "it"
    summary = (
        f"it has no `host`, so {subject} is public{scope} {reach}; unless that is intended, give the service "
        f"a `host`, or make it private as {cite_page('docs/guides/multiple-services.md')} shows"
    )
    return Finding(Kind.WARNING, entry.name, summary)


def _has_hosts(services: Iterable[ServingService]) -> bool:
    return any(service.entry.hosts for service in services)


def _describe_requests(routes: Sequence[RouteKey], services: Iterable[ServingService]) -> str:
    """Return the subject of a sentence about these routes, such as `requests for shop.example.com/api`."""
    if _has_hosts(services):
        wildcard = "the server's own address and unlisted hosts"
    elif routes == [("", "")]:
        return "all requests"
    else:
        wildcard = "any host"

    addresses = [
        host + path if host else f"{path} on {wildcard}" if path else wildcard for host, path in routes
    ]
    return f"requests for {', '.join(addresses)}"
