"""The traits that say whether an option is an access control, and how two of its values combine. No I/O.

`access_controls` applies these rules to all options of a service. Values are in their JSON form, and a
control whose value is empty is off.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Any, ClassVar

from loadbalancer.config.htpasswd import LOCKED_ENTRY

Options = Mapping[str, Any]

NO_CLIENT_ADDRESS = "255.255.255.255"
"""An address that no client can have, because it is the broadcast address. An allowlist with only this entry
rejects every client.
"""


@dataclass(frozen=True)
class NotAccessControl:
    """The middleware option has no influence on who may reach what."""


@dataclass(frozen=True, kw_only=True)
class AccessControl:
    """The option decides which requests reach a service. Its value has no parts, so a new value replaces the
    old one. The subclasses describe other kinds of values.

    Args:
        may_be_empty: Whether an empty value is accepted. By default it is rejected, because it usually comes
            from an unset variable and would leave the service open.
        hides_paths: Whether `PrivatePaths` enforces the control, so that it affects only certain paths.
    """

    may_be_empty: bool = False
    hides_paths: bool = False

    is_held: ClassVar[bool] = True
    """Whether the control outlasts a failed change and a rollback."""
    protects_content: ClassVar[bool] = True
    """Whether a user sets the option in order to keep content from some clients."""

    @property
    def describes_code(self) -> bool:
        """Whether the value says what a version's code exposes, so that a new one does not revoke the old."""
        return self.hides_paths

    def combine(self, name: str, active: Options, desired: Options) -> dict[str, Any]:
        """Return what the control `name` contributes to controls that admit only what both `active` and
        `desired` admit.
        """
        return {name: desired.get(name) or active.get(name)}

    def hold(self, name: str, current: Options, remembered: Options) -> dict[str, Any]:
        """Return what the control `name` contributes to the `current` controls, extended by those of
        `remembered` that they have dropped.
        """
        return {name: current.get(name) or remembered.get(name)}

    def is_stricter(self, name: str, new: Options, old: Options) -> bool:
        """Return whether the control `name` may reject a request under `new` that it admits under `old`."""
        return bool(new.get(name)) and new[name] != old.get(name)

    def get_requirement(self, name: str, options: Options) -> object:
        """Return a value that stands for what the control demands of a request. It is falsy if the control
        demands nothing.
        """
        return options.get(name)


@dataclass(frozen=True)
class AllowList(AccessControl):
    """The option lists the clients that are admitted. Without entries, it admits everyone.

    Args:
        intersect: Takes the active and the desired entries, and returns entries that admit only the clients
            that both admit. The result must not be empty.
    """

    intersect: Callable[[Sequence[str], Sequence[str]], list[str]]

    def combine(self, name: str, active: Options, desired: Options) -> dict[str, Any]:
        """Intersect the lists if both are set."""
        if active.get(name) and desired.get(name):
            return {name: self.intersect(active[name], desired[name])}
        return super().combine(name, active, desired)

    def is_stricter(self, name: str, new: Options, old: Options) -> bool:
        """Return whether the list is new or has lost an entry."""
        return bool(new.get(name)) and not (old.get(name) and {*old[name]} <= {*new[name]})


@dataclass(frozen=True, kw_only=True)
class DenyList(AccessControl):
    """The option lists the clients, paths or headers that are refused.

    Args:
        holds_entries: Whether each entry is a control of its own, which a version keeps when the list drops
            it. That is right if the entries describe the version's code, as paths do. Otherwise an edited
            list replaces the remembered one.
    """

    may_be_empty: bool = True
    holds_entries: bool = False

    @property
    def describes_code(self) -> bool:
        """Whether a version keeps the entries that the list drops."""
        return self.holds_entries

    def combine(self, name: str, active: Options, desired: Options) -> dict[str, Any]:
        """Return the entries of both lists."""
        return {name: [*dict.fromkeys((*desired.get(name, ()), *active.get(name, ())))]}

    def hold(self, name: str, current: Options, remembered: Options) -> dict[str, Any]:
        """Hold each dropped entry, or only a dropped list, as `holds_entries` says."""
        if self.holds_entries:
            return self.combine(name, remembered, current)
        return super().hold(name, current, remembered)

    def is_stricter(self, name: str, new: Options, old: Options) -> bool:
        """Return whether the list has gained an entry."""
        return not {*new.get(name, ())} <= {*old.get(name, ())}


@dataclass(frozen=True)
class Exemption(AccessControl):
    """The option is a flag that lets some requests bypass other access controls.

    Args:
        controls: The names of those controls.
    """

    controls: tuple[str, ...]
    may_be_empty: bool = field(default=True, kw_only=True)

    protects_content: ClassVar[bool] = False

    def combine(self, name: str, active: Options, desired: Options) -> dict[str, Any]:
        """Postpone a new exemption from an active control, and end a removed one at once."""
        return {name: desired.get(name) and not self.get_requirement(name, active)}

    def hold(self, name: str, current: Options, remembered: Options) -> dict[str, Any]:
        """Keep the exemption only if each control that it weakens had it, so that a held control returns
        neither weaker nor, if it is the only one, stricter than it was.
        """
        sources = [
            current if current.get(control) else remembered
            for control in self.controls
            if current.get(control) or remembered.get(control)
        ]
        return {name: all(source.get(name) for source in sources or [current])}

    def is_stricter(self, name: str, new: Options, old: Options) -> bool:
        """Return whether the exemption was removed from a control that stays."""
        return bool(old.get(name) and self.get_requirement(name, new))

    def get_requirement(self, name: str, options: Options) -> object:
        """Return whether a control applies without the exemption."""
        return any(options.get(control) for control in self.controls) and not options.get(name)


@dataclass(frozen=True)
class HiddenEndpoint(AccessControl):
    """The option names a path that is not meant for clients, and thereby makes its parent private. When the
    option changes, the old parent becomes an entry of the option `private`.
    """

    may_be_empty: bool = True
    hides_paths: bool = True

    protects_content: ClassVar[bool] = False

    def combine(self, name: str, active: Options, desired: Options) -> dict[str, Any]:
        """Use the desired path, and keep the active one hidden."""
        return self.hold(name, {name: desired.get(name) or active.get(name)}, active)

    def hold(self, name: str, current: Options, remembered: Options) -> dict[str, Any]:
        """Keep the remembered path hidden, without using it again."""
        old, new = remembered.get(name), current.get(name)
        return {name: new, "private": [get_members_prefix(old)] if old and old != new else []}


@dataclass(frozen=True)
class CapacityLimit(AccessControl):
    """The option limits how much a client may use a service. No ambiguous path may bypass it. But it protects
    capacity, not content, so it changes together with the options that are no access controls.
    """

    may_be_empty: bool = True

    is_held: ClassVar[bool] = False
    protects_content: ClassVar[bool] = False


def intersect_networks(active: Sequence[str], desired: Sequence[str]) -> list[str]:
    """Return the IP networks that both allow lists permit: the smaller network of each overlapping pair."""
    unchanged = {*active} & {*desired}
    networks = {text: ip_network(text, strict=False) for text in (*active, *desired)}
    common = (
        max(new, old, key=lambda text: networks[text].prefixlen)
        for new in desired
        for old in ((new,) if new in unchanged else active)
        if networks[new].version == networks[old].version and networks[new].overlaps(networks[old])
    )
    return [*dict.fromkeys(common)] or [NO_CLIENT_ADDRESS]


def intersect_users(active: Sequence[str], desired: Sequence[str]) -> list[str]:
    """Return the htpasswd lines of the users that both lists have. Each has the desired password, because the
    active one may have been revoked.
    """
    names = {line.partition(":")[0] for line in active}
    return [line for line in desired if line.partition(":")[0] in names] or [LOCKED_ENTRY]


def get_members_prefix(members_path: str) -> str:
    """Return the path prefix that `--members-path` makes private: the parent path, or the path itself if it
    has only one segment.
    """
    return members_path.rpartition("/")[0] or members_path
