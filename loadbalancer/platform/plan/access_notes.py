"""Warns of a change that removes an access control, because a lost line looks like a deleted one. No I/O."""

from collections.abc import Iterator

from loadbalancer.api.plan import PlanNote
from loadbalancer.config.access_controls import ACCESS_CONTROLS, select_dropped_access
from loadbalancer.config.notices import AccessNotice, to_plan_note
from loadbalancer.config.options.access_rules import DenyList, Options
from loadbalancer.config.options.middleware import to_key


def check_removed_access(service: str, running: Options, wanted: Options) -> Iterator[PlanNote]:
    """Yield a note for each access control that is in effect, and that the `wanted` options lack."""
    for name, value in select_dropped_access(wanted, running).items():
        # The entries of other controls may be secret.
        entries = f"{', '.join(value)} from " if isinstance(ACCESS_CONTROLS[name], DenyList) else ""
        notice = AccessNotice(
            f"this change removes {entries}the access control {to_key(name)}; unless that is intended, "
            "put it back into the file"
        )
        yield to_plan_note(notice, service)
