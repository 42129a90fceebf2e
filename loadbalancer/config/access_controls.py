"""Extracts, combines and compares the access controls of a service, by the traits of its options. No I/O.

The functions take options or controls as mappings from field name to value, such as the desired state stores
them. They return *controls*: a JSON-serializable mapping that has only the controls that are on. It may hold
password hashes, so it must not appear in a message.
"""

from collections.abc import Mapping
from typing import Any

from loadbalancer.config.access_rules import AccessControl, Options
from loadbalancer.config.option_traits import collect_traits
from loadbalancer.config.service_options import ServiceOptions

Controls = dict[str, Any]

ACCESS_CONTROLS = collect_traits(ServiceOptions, AccessControl)
"""The rule of each option that is an access control, by field name."""

_HELD_CONTROLS = {name: rule for name, rule in ACCESS_CONTROLS.items() if rule.is_held}


def select_access(options: Options) -> Controls:
    """Return the access controls that are on in `options`. A `CapacityLimit` is left out."""
    return {
        name: [*value] if isinstance(value, list | tuple) else value
        for name in _HELD_CONTROLS
        if (value := options.get(name))
    }


def replace_access(options: Options, controls: Options) -> dict[str, Any]:
    """Return the options with their access controls replaced by `controls`."""
    return {name: value for name, value in options.items() if name not in _HELD_CONTROLS} | dict(controls)


def merge_access(active: Options, desired: Options) -> Controls:
    """Return the access controls to enforce while a service moves from the `active` to the `desired` options.

    A change that restricts access applies immediately: a new or stricter control, or a removed exemption. A
    change that widens access is postponed: a removed control, or an added exemption, user or address. The old
    version of the application may depend on the stricter rule. Where a request cannot satisfy both values, as
    with a user's password or the URL of `forward-auth`, the desired one applies.
    """
    active, desired = select_access(active), select_access(desired)
    return _join({name: rule.combine(name, active, desired) for name, rule in _HELD_CONTROLS.items()})


def hold_dropped_access(current: Options, remembered: Options) -> Controls:
    """Return the `current` access controls, and those of `remembered` that they have dropped entirely.

    A control that is still on keeps its current value, so a revoked password or address never returns. Each
    private path and each header of `forward-auth-header` counts as a control of its own.
    """
    current, remembered = select_access(current), select_access(remembered)
    return _join({name: rule.hold(name, current, remembered) for name, rule in _HELD_CONTROLS.items()})


def select_dropped_access(current: Options, remembered: Options) -> Controls:
    """Return what `hold_dropped_access` would add to the `current` access controls."""
    current = select_access(current)
    dropped = {}
    for name, value in hold_dropped_access(current, remembered).items():
        if name not in current:
            dropped[name] = value
        elif isinstance(value, list) and (entries := [item for item in value if item not in current[name]]):
            dropped[name] = entries
    return dropped


def refresh_access(current: Options, remembered: Options) -> Controls:
    """Return the `remembered` access controls, each with its `current` value if it has one. Holding the
    result later therefore restores no password or address that has been revoked in the meantime.
    """
    held = hold_dropped_access(current, remembered)
    refreshed = {
        name: value if _HELD_CONTROLS[name].describes_code else held.get(name)
        for name, value in select_access(remembered).items()
    }
    return select_access(refreshed)


def is_stricter(new: Options, old: Options) -> bool:
    """Return whether the new options may reject a request that the old ones admit."""
    new, old = select_access(new), select_access(old)
    return any(rule.is_stricter(name, new, old) for name, rule in _HELD_CONTROLS.items())


def list_requirements(options: Options) -> tuple[object, ...]:
    """Return what each access control demands of every request, whatever its path. The value is falsy for a
    control that demands nothing.
    """
    return tuple(
        rule.get_requirement(name, options) for name, rule in ACCESS_CONTROLS.items() if not rule.hides_paths
    )


def restricts_clients(options: Options) -> bool:
    """Return whether some clients may not see what others see, so that no shared cache may store it."""
    return any(
        options.get(name)
        for name, rule in ACCESS_CONTROLS.items()
        if rule.protects_content and not rule.hides_paths
    )


def _join(contributions: Mapping[str, Options]) -> Controls:
    """Merge what each control's rule has returned. Entries that a rule adds to another control's list come
    last, so that repeating an operation does not reorder the list.
    """
    controls = {name: contribution[name] for name, contribution in contributions.items()}
    for name, contribution in contributions.items():
        for other in contribution.keys() - {name}:
            controls[other] = [*dict.fromkeys((*controls[other], *contribution[other]))]
    return select_access(controls)
