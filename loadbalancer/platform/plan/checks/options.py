"""Finds the settings that will not have the effect that they seem to have. No I/O."""

from collections.abc import Iterator, Sequence

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.config.commands import check_new_comments
from loadbalancer.config.notices import to_finding
from loadbalancer.config.service_spec import WEB
from loadbalancer.config.sticky_cookies import check_shared_cookies
from loadbalancer.config.values.path_patterns import list_private_entries, to_exact_entry
from loadbalancer.config.values.types import parse_weights
from loadbalancer.errors import BadRequestError
from loadbalancer.platform.plan.change import ChangePlan, Edit, Removal


def check_file(plan: ChangePlan) -> Iterator[Finding]:
    """Yield the loader's notices, and those about cookies that are shared with services of other files."""
    notices = plan.request.notices
    yield from notices

    sticky = {entry.name: entry.options.sticky for entry in plan.wanted}
    shared = check_shared_cookies(plan.wanted, sticky, {entry.name for entry in plan.request.services})
    yield from (finding for finding in map(to_finding, shared) if finding not in notices)


def check_private_extensions(plan: ChangePlan) -> Iterator[Finding]:
    """Yield a note if a new version is the first in which an entry of `private` also blocks extensions."""
    states = {edit.name: edit.observed.desired for edit in plan.edits if edit.new_spec}
    states |= {
        switch.name: switch.service.desired for switch in plan.facts.switches if not switch.is_rollback
    }

    for name, desired in states.items():
        was_exact = desired is not None and desired.has_exact_private
        known = () if desired is None or was_exact else plan.before[name].entry.options.private
        entries = [entry for entry in plan.after[name].entry.options.private if entry not in known]

        for entry, *extensions in map(list_private_entries, entries):
            if extensions:
                text = (
                    "private also blocks its paths with any extension, such as "
                    f"{extensions[0].removesuffix('*')}json; to leave those open, write "
                    f'"{to_exact_entry(entry)}"'
                )
                yield Finding(Kind.WARNING if was_exact else Kind.NOTICE, name, text)
                break


def check_weights(_plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    """Yield a note if `weights` names a replica that the service lacks, as happens after scaling."""
    desired = edit.observed.desired
    if desired is None or edit.spec.upstream:  # The names of external servers are checked with the file.
        return

    hostnames = [member.hostname for member in desired.members]
    unknown = [name for name in parse_weights(edit.entry.options.weights) if name not in hostnames]
    if hostnames and unknown:
        text = (
            f"the weight of {', '.join(unknown)} has no effect while there is no such replica; "
            f"the replicas are {', '.join(hostnames)}"
        )
        yield Finding(Kind.NOTICE, edit.name, text)


def refuse_new_comments(_plan: ChangePlan, edit: Edit) -> Sequence[Finding]:
    """Raise `BadRequestError` if a stored command would lose arguments with its new shell."""
    found = check_new_comments(edit.entry.options, edit.previous.options) if edit.previous else ()
    if lines := [f"{key} in [service.{edit.name}]: {problem}" for key, problem in found]:
        raise BadRequestError("\n".join(lines), code=ErrorCode.INVALID_OPTION)
    return ()


def check_postponed_commands(_plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    """Yield a note for each edited command of a deployment, if the change replaces no replica."""
    if edit.observed.desired is None or edit.replaces_replicas:
        return

    options = edit.entry.options
    for key, command, occasion in (
        ("build-command", options.build_command, "the next version that has new code"),
        ("release-command", options.release_command, "the next version that replaces the replicas"),
    ):
        if key in edit.keys and command:
            text = f"this change does not run {key}; it first runs with {occasion}"
            yield Finding(Kind.NOTICE, edit.name, text)


def check_manual_settings(_plan: ChangePlan, removal: Removal) -> Iterator[Finding]:
    """Yield a note about what commands have set for a service, and what `DesiredService.retire` discards."""
    if (desired := removal.desired) is None:
        return

    settings = []
    if desired.maintenance:
        settings.append("the stop for the move" if desired.move else "maintenance mode")

    # The members of external servers come from `upstream`, and have no configured count.
    counts = dict(desired.worker_counts)
    if desired.applied_replicas or not any(version.spec.upstream for version in desired.versions):
        counts = {WEB: len(desired.members), **counts}

    # A type that only a Procfile names has one replica.
    configured = {WEB: desired.applied_replicas, **desired.applied_worker_counts}
    if scaled := [f"{name}={count}" for name, count in counts.items() if count != configured.get(name, 1)]:
        settings.append(f"the scaling to {', '.join(scaled)}")

    # The client joins the services that have the same note, so the text must also fit several.
    if settings:
        command = "up" if removal.entry.project else "apply"
        text = (
            f"the removal also ends {' and '.join(settings)}, so the next `{command}` starts what the file "
            "says"
        )
        yield Finding(Kind.NOTICE, removal.entry.name, text)
