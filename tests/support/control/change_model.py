"""A reference model of configuration changes: which service owns a host, and which controls guard it.

It has no replicas, no time and no product code. A deployment has two steps, its start and `finish`, so that
other commands can arrive in between. A restart is the same as an unchanged `apply`. `history_model` covers
what happens within those steps.

A spec maps `code`, and a variable or an upstream's `key`, to values. Controls map each private path to 1, and
`allow` to the prefix length of the admitted network, so that a larger value admits fewer clients.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

BROKEN = "broken"
"""A value with which a version fails during its deployment."""
MISSING = "nosuch"
"""Code whose deployment is refused."""

Spec = Mapping[str, str]
Controls = Mapping[str, int]


@dataclass(frozen=True)
class Entry:
    """One service's table in the file."""

    spec: Spec
    hosts: frozenset[str]
    controls: Controls


@dataclass
class Version:
    spec: Spec
    controls: Controls
    """The access controls under which the version last served."""
    is_rejected: bool = False


@dataclass
class Candidate:
    """A version that is being deployed, and the configured spec that counts as applied along with it."""

    version: Version
    configured: Spec | None = None
    is_from_file: bool = False


@dataclass
class Change:
    id: int
    entry: Entry
    stage: str = "running"
    edits: set[str] = field(default_factory=set)
    aborted: set[str] = field(default_factory=set)

    def list_missing(self, version: Version) -> set[str]:
        return (self.edits | self.aborted) & _diff(version.spec, self.entry.spec)


class Service:
    def __init__(self, entry: Entry) -> None:
        self.versions = [Version(entry.spec, entry.controls)]
        """The versions that have served. The current one is last."""
        self.candidate: Candidate | None = None
        self.change = Change(1, entry, "done")
        self.applied_spec = entry.spec
        self.applied_controls = entry.controls
        self.enforced = entry.controls
        self.was_rolled_back = False

    @property
    def current(self) -> Version:
        return self.versions[-1]

    @property
    def serving(self) -> list[Version]:
        return [self.current, *([self.candidate.version] if self.candidate else [])]

    def get_held(self, version: Version) -> Controls:
        return {name: value for name, value in version.controls.items() if name not in self.applied_controls}

    def apply(self, entry: Entry, force: bool = False) -> None:
        """Take on an entry. `up` forces it, which also undoes `deploy` and `rollback`."""
        last = self.change
        if last.entry == entry and not force and (last.stage != "failed" or self.candidate):
            return  # An unchanged file only retries a failure, and only while nothing else is running.
        edits = _diff(self.applied_spec, entry.spec)
        self.change = Change(last.id + (last.entry != entry), entry, edits=edits, aborted=last.aborted)
        self._refresh_allow(entry.controls)
        candidate = self.candidate
        base = self.serving[-1].spec
        names = _diff(
            base if force else (candidate and candidate.configured) or self.applied_spec, entry.spec
        )
        if names and "key" in entry.spec:  # An upstream and its key never part.
            names = {*entry.spec}
        spec = {**base, **{name: entry.spec[name] for name in names}}
        if spec["code"] == MISSING:
            self.change.stage = "failed"
            return
        if force:
            self.change.edits = edits | names
        if spec != base:
            self.candidate = Candidate(self._make_version(spec), entry.spec, is_from_file=True)
        else:
            self._apply_without_deployment(entry)

    def deploy(self, fields: Spec) -> bool:
        if self.candidate or fields.get("code") == MISSING:
            return False
        self.candidate = Candidate(self._make_version({**self.current.spec, **fields}))
        return True

    def finish(self) -> None:
        candidate = self.candidate
        self.candidate = None
        if candidate is None:
            return
        if BROKEN in candidate.version.spec.values():
            self.change.stage = "failed" if self.change.stage == "running" else self.change.stage
            return
        self.versions.append(candidate.version)
        self.applied_spec = candidate.configured or self.applied_spec
        self.was_rolled_back = False
        self._follow_current_version()

    def roll_back(self) -> bool:
        if (candidate := self.candidate) is not None:
            self._abort(candidate)
        else:
            accepted = [version for version in self.versions[:-1] if not version.is_rejected]
            if self.was_rolled_back or not accepted:
                return False
            self.current.is_rejected = True
            target = accepted[-1]
            self.versions = [*(version for version in self.versions if version is not target), target]
        self.was_rolled_back = True
        self._follow_current_version()
        return True

    def _abort(self, candidate: Candidate) -> None:
        self.candidate = None
        change = self.change
        if candidate.configured and (change.stage == "running" or candidate.is_from_file):
            change.aborted = change.aborted | _diff(self.applied_spec, candidate.configured)
            self.applied_spec = candidate.configured
        if change.stage == "running":
            change.aborted = change.aborted | change.edits
            change.stage = "aborted"

    def _apply_without_deployment(self, entry: Entry) -> None:
        change = self.change
        candidate = self.candidate
        if candidate is None or not change.edits & _diff(self.current.spec, entry.spec):
            self.applied_spec = entry.spec
        if candidate is not None:
            candidate.configured = entry.spec
        if candidate is None or not change.list_missing(candidate.version) < change.list_missing(
            self.current
        ):
            self._end_change()

    def _make_version(self, spec: Spec) -> Version:
        """Return a new version. It keeps the controls of a serving one with the same code."""
        same = [version for version in self.serving if version.spec["code"] == spec["code"]]
        return Version(spec, same[-1].controls if same else self.applied_controls)

    def _refresh_allow(self, controls: Controls) -> None:
        """A changed list is never rolled back."""

        def refresh(old: Controls) -> Controls:
            return {**old, "allow": controls["allow"]} if "allow" in old and "allow" in controls else old

        self.applied_controls = refresh(self.applied_controls)
        for version in (*self.versions, *self.serving):
            version.controls = refresh(version.controls)

    def _follow_current_version(self) -> None:
        change = self.change
        is_suppliable = change.stage == "aborted" or (change.stage == "failed" and change.edits)
        if change.stage == "running" or (is_suppliable and not change.list_missing(self.current)):
            self._end_change()

    def _end_change(self) -> None:
        change = self.change
        if missing := change.list_missing(self.current):
            change.stage = "aborted" if missing <= change.aborted else "failed"
            return
        for version in self.serving:
            version.controls = {**self.get_held(version), **change.entry.controls}
        if "code" in change.edits:  # The file names the running code, so its controls apply alone.
            self.current.controls = change.entry.controls
        self.applied_spec = change.entry.spec
        self.applied_controls = change.entry.controls
        change.stage = "done"
        change.aborted = set()


@dataclass(frozen=True)
class Observation:
    """What clients and operators can see of a service.

    Args:
        answering: The spec of the version that has the replica.
        retained: For each earlier version whose static files are served, its code and its private paths.
        held: The names of the held controls, as `status` gives them.
    """

    hosts: frozenset[str]
    controls: Controls
    answering: Spec
    stage: str
    retained: list[tuple[str, list[str]]]
    held: list[str]


class Balancer:
    def __init__(self, file: Mapping[str, Entry]) -> None:
        self.file = file
        self.services = {name: Service(entry) for name, entry in file.items()}
        self.owners = {host: name for name, entry in file.items() for host in entry.hosts}

    def apply(
        self, file: Mapping[str, Entry], names: Collection[str], force: bool = False, cuts_over: bool = True
    ) -> None:
        """Make `file` the configuration of all owners, by a command that reaches the services in `names`.

        If another command arrives at once, this one may reach fewer services, or move nothing.
        """
        self.file = file
        self.cut_over()
        for name in file.keys() & {*names}:
            self.services[name].apply(file[name], force)
        if cuts_over:
            self.cut_over()

    def is_done(self, name: str) -> bool:
        change = self.services[name].change
        return change.entry == self.file.get(name) and change.stage == "done"

    def awaits_route(self, name: str) -> bool:
        return any(self.owners.get(host) != name for host in self.file[name].hosts)

    def cut_over(self) -> None:
        for name, service in self.services.items():
            controls = self.file[name].controls if name in self.file else {}
            if not self.is_done(name):  # Only clients that both the old and the new controls admit pass.
                old = service.enforced
                controls = {key: max(old.get(key, 0), controls.get(key, 0)) for key in {*old, *controls}}
            for version in service.serving:
                controls = {**service.get_held(version), **controls}
            service.enforced = controls
        wanted = {host: name for name, entry in self.file.items() for host in entry.hosts}
        for host, name in wanted.items():
            owner = self.services.get(self.owners.get(host, ""))
            is_stricter = owner is not None and not self.file[name].controls.items() <= owner.enforced.items()
            if self.is_done(name) or is_stricter:
                self.owners[host] = name
        self.owners = {host: name for host, name in self.owners.items() if host in wanted}
        self.services = {name: self.services[name] for name in self.services if name in self.owners.values()}

    def observe(self) -> dict[str, Observation]:
        return {name: self._observe_service(name) for name in self.services}

    def _observe_service(self, name: str) -> Observation:
        service = self.services[name]
        earlier = [] if "key" in service.current.spec else reversed(service.versions[:-1])
        held = [(version.spec["code"], sorted(service.get_held(version))) for version in earlier]
        dropped = service.current.controls.keys() - service.change.entry.controls.keys()
        names = {"allow" if control == "allow" else "private" for control in dropped}
        return Observation(
            frozenset(host for host, owner in self.owners.items() if owner == name),
            service.enforced,
            service.serving[-1].spec,
            service.change.stage if name in self.file else "failed",
            [(code, paths) for code, paths in held if "allow" not in paths],
            [] if service.change.stage == "running" else sorted(names),
        )


def _diff(old: Spec, new: Spec) -> set[str]:
    return {name for name in new if old[name] != new[name]}
