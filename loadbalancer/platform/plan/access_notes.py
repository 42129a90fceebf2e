"""Warns of a change that removes an access control, because a lost line looks like a deleted one. No I/O."""

from collections.abc import Iterator, Sequence

from loadbalancer.api.plan import PlanNote
from loadbalancer.config.access_controls import ACCESS_CONTROLS, select_access, select_dropped_access
from loadbalancer.config.lints.paths import guess_intended_paths, is_outside_routes
from loadbalancer.config.notices import AccessNotice, to_plan_note
from loadbalancer.config.options.access_rules import DenyList, Options
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.values.path_patterns import ANY_DEPTH, is_pattern, parse_pattern
from loadbalancer.proxy.message.private_paths import PrivatePaths


def check_removed_access(
    service: str, running: Options, wanted: Options, prefixes: Sequence[str] = ()
) -> Iterator[PlanNote]:
    """Yield a note for each access control that is in effect, and that the `wanted` options lack.

    Args:
        prefixes: The paths of the running service's routes, unless it strips them.
    """
    dropped = select_dropped_access(wanted, running)

    # This is a guess, so it only spares a warning. A rollback still compares the entries as they are written.
    if private := PrivatePaths.from_options(RawOptions(wanted).private):
        raw = RawOptions(dropped)
        raw.private = [entry for entry in raw.private if not _is_rewritten(entry, private, prefixes)]

    for name, value in select_access(dropped).items():
        # The entries of other controls may be secret.
        entries = f"{', '.join(value)} from " if isinstance(ACCESS_CONTROLS[name], DenyList) else ""
        notice = AccessNotice(
            f"this change removes {entries}the access control {to_key(name)}; unless that is intended, "
            "put it back into the file"
        )
        yield to_plan_note(notice, service)


def _is_rewritten(entry: str, private: PrivatePaths, prefixes: Sequence[str]) -> bool:
    """Return whether `private` blocks what an earlier entry blocked, or what its notice advised instead."""
    if not entry.strip("/*"):
        return True

    readings = [[entry], guess_intended_paths(entry)]
    if is_outside_routes(entry, prefixes):
        readings += [
            [prefix.rstrip("/") + path for path in paths] for paths in readings for prefix in prefixes
        ]
    return any(all(_covers_entry(private, path) for path in paths) for paths in readings)


def _covers_entry(private: PrivatePaths, entry: str) -> bool:
    if not is_pattern(entry):
        return private.covers(entry.encode())

    # No entry can contain a caret, so only another wildcard matches it.
    segments = parse_pattern(entry)
    samples = (
        "".join("/^" * depth if part == ANY_DEPTH else f"/{part.replace('*', '^')}" for part in segments)
        for depth in range(8)
    )
    return all(private.covers(sample.encode()) for sample in samples)
