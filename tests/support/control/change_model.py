"""A reference model of changes to a project: what is in effect after `up`, `apply` and `rollback`.

The model has no replicas and no time, and takes nothing from the product but the kind of each key. A change
is one step, because it happens whole or not at all. `history_model` covers commands that overlap.

A table maps the field names of one service's keys to their values. It lacks the keys that have their default.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

from loadbalancer.config.options.requests import RequestOptions
from tools.key_kinds import KeyKind, get_kind

Table = Mapping[str, Any]
File = Mapping[str, Table]

ROUTE_KEYS = ("host", "path", "strip_path")
"""These keys are no options, and are part of a version."""

WORKER_COUNT = "workers"
"""Stands for `process.worker.replicas`, a scaling setting within a table that is part of a version."""

CODE_KEYS = ("code", "image", "folder", "container_template", "upstream", "command")

PASSIVE_KEYS = {"pull"}
"""An edit of these keys alone is no change. The next version has it."""

KEY_GROUPS = (
    (*ROUTE_KEYS, "redirect_host"),
    ("basic_auth", "basic_auth_file"),
    ("forward_auth", "forward_auth_header", "forward_auth_ignores_path"),
    ("rate_limit", "rate_burst"),
)
"""Keys that make sense only together, so that an edit of one takes all from the file."""


class Result(Enum):
    """What the last change did, which decides what `rollback` does."""

    NOTHING_TO_UNDO = auto()
    """The project has only started, or its last change was a rollback."""
    FAILED = auto()
    OPERATION_ONLY = auto()
    NEW_VERSIONS = auto()


@dataclass(frozen=True)
class Service:
    """One service.

    Args:
        table: What is in effect.
        applied: The file's table at the last change that has succeeded. It differs after a rollback.
        original: The table with which the version was deployed, if a rollback has kept stricter controls.
    """

    table: Table
    applied: Table
    original: Table | None = None


@dataclass(frozen=True)
class Project:
    """The state of the model.

    Args:
        replaced: The earlier state of each service that got a new version in the last change.
    """

    services: Mapping[str, Service]
    last_result: Result = Result.NOTHING_TO_UNDO
    replaced: Mapping[str, Service] = field(default_factory=dict)

    @property
    def tables(self) -> dict[str, Table]:
        return {name: self._drop_moved_hosts(service) for name, service in self.services.items()}

    def _drop_moved_hosts(self, service: Service) -> Table:
        """After a rollback, two versions may name one route. The service whose file names it gets it."""
        moved = set()
        for other in self.services.values():
            if other is not service and other.table.get("path") == service.table.get("path"):
                moved |= set(other.table["host"]) & set(other.applied["host"])

        if not moved:
            return service.table
        return {**service.table, "host": [host for host in service.table["host"] if host not in moved]}


def start(file: File) -> Project:
    return Project({name: Service(table, table) for name, table in file.items()})


def is_part_of_version(key: str) -> bool:
    if key == WORKER_COUNT:
        return False
    return key in ROUTE_KEYS or get_kind(key) is KeyKind.VERSION


def is_request_setting(key: str) -> bool:
    return key in ROUTE_KEYS or key in RequestOptions.model_fields


def list_edits(old: Table, new: Table) -> set[str]:
    return {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}


def merge(service: Service, table: Table, *, force: bool) -> Table:
    """Return what a service has after a successful change to `table`. `up` always forces."""
    if force:
        return table

    edits = list_edits(service.applied, table)
    for group in KEY_GROUPS:
        if edits.intersection(group):
            edits.update(group)

    # New code was written for all the request settings of its file, also those that a rollback has undone.
    if edits.intersection(CODE_KEYS):
        edits.update(RequestOptions.model_fields, ROUTE_KEYS)

    return _copy_keys(service.table, table, edits)


def succeed(project: Project, file: File, *, force: bool) -> Project:
    """Return the project after a change that succeeds."""
    services = {}
    replaced = {}
    for name, old in project.services.items():
        table = merge(old, file[name], force=force)

        # Removing a process type does not scale it, so a rollback brings it back with its last count.
        has_workers = "process" in file[name] or "procfile" in file[name]
        table = _copy_keys(table, file[name] if has_workers else old.table, [WORKER_COUNT])

        if any(map(is_part_of_version, list_edits(old.table, table) - PASSIVE_KEYS)):
            services[name] = Service(table, file[name])
            replaced[name] = old
        else:
            services[name] = Service(table, file[name], old.original)

    if replaced:
        return Project(services, Result.NEW_VERSIONS, replaced)
    if any(
        list_edits(project.services[name].table, new.table) - PASSIVE_KEYS for name, new in services.items()
    ):
        return Project(services, Result.OPERATION_ONLY)

    # A command that finds nothing to do is no change, so `rollback` still undoes the one before it.
    return replace(project, services=services)


def find_lowered_counts(old: Table, new: Table) -> dict[str, int]:
    """Return how many replicas may get the version of a change, for each type whose count it lowers."""
    keys = {"web": "replicas", "worker": WORKER_COUNT}
    if "target_concurrency" in {*old, *new}:
        del keys["web"]
    return {process: new[key] for process, key in keys.items() if key in new and new[key] < old.get(key, 0)}


def fail(project: Project, file: File, *, force: bool, staying: Collection[str] = ()) -> Project:
    """Return the project after a change that fails.

    Args:
        staying: The services that did not fail, and whose new version has run on a writable volume, or
            has served after a cold start.
    """
    changed = succeed(project, file, force=force).services
    services = {name: changed[name] if name in staying else old for name, old in project.services.items()}
    return Project(services, Result.FAILED)


def refuses_rollback(project: Project, names: Collection[str]) -> bool:
    """Return whether a rollback of `names` would multiply a replica that ran alone with `stop-first`."""
    return any(
        _multiplies_writer(project.replaced[name].table, project.services[name].table)
        for name in project.replaced.keys() & set(names)
    )


def _multiplies_writer(earlier: Table, present: Table) -> bool:
    edits = list_edits(earlier, present) - PASSIVE_KEYS - {"cron"}
    restarts = any(is_part_of_version(key) and not is_request_setting(key) for key in edits)
    if earlier.get("update_order") != "stop-first" or not restarts:
        return False

    has_workers = all("process" in table or "procfile" in table for table in (earlier, present))
    if has_workers and earlier.get(WORKER_COUNT, 1) == 1 and present.get(WORKER_COUNT, 1) > 1:
        return True

    is_autoscaled = "target_concurrency" in earlier or "target_concurrency" in present
    return not is_autoscaled and earlier.get("replicas") == 1 < present.get("replicas", 3)


def roll_back(project: Project, names: Collection[str], *, restore_access: bool) -> Project:
    """Return the project after a rollback of those services in `names` that the last change has changed."""
    services = dict(project.services)
    remaining = dict(project.replaced)
    for name in remaining.keys() & set(names):
        present = services[name]
        earlier = remaining.pop(name)
        original = earlier.original or earlier.table
        if restore_access:
            table = _restore(present.table, original)
        else:
            table = _keep_stricter_access(present.table, earlier.table)
        services[name] = Service(table, present.applied, original)

    if remaining == project.replaced:
        return project
    return Project(services, Result.NEW_VERSIONS if remaining else Result.NOTHING_TO_UNDO, remaining)


def _restore(present: Table, earlier: Table) -> Table:
    return _copy_keys(present, earlier, filter(is_part_of_version, list_edits(present, earlier)))


def _keep_stricter_access(present: Table, earlier: Table) -> Table:
    """Like `_restore`, but no access control gets looser than it is."""
    # A list of those who are admitted stays if the earlier one admits anybody else.
    kept: list[str] = []
    for keys in (("allow",), ("basic_auth", "basic_auth_file")):
        admitted, admitted_earlier = _collect_entries(present, keys), _collect_entries(earlier, keys)
        if admitted and not (admitted_earlier and admitted_earlier <= admitted):
            kept += keys

    # The values of `route` have one path, and admit different clients.
    kept += [key for key in ("forward_auth", "route") if present.get(key) not in (None, earlier.get(key))]
    table = _copy_keys(_restore(present, earlier), present, kept)

    # A list of what is refused gets the entries of both.
    for key in ("private", "forward_auth_header"):
        if key in present:
            table[key] = sorted({*present[key], *earlier.get(key, ())})
    if present.get("members_path") not in (None, earlier.get("members_path")):
        table["private"] = sorted({*table.get("private", ()), present["members_path"]})

    # An exemption applies only if it weakens no control: neither one in effect, nor one that returns.
    for key, controls in (
        ("skip_auth_preflight", ("basic_auth", "basic_auth_file", "forward_auth")),
        ("forward_auth_ignores_path", ("forward_auth",)),
    ):
        is_returning = [control in earlier and control not in kept for control in controls]
        sources = [present] * any(control in present for control in controls) + [earlier] * any(is_returning)
        if sources:
            table.pop(key, None)
            if all(key in source for source in sources):
                table[key] = True

    return table


def _collect_entries(table: Table, keys: Iterable[str]) -> set[str]:
    """Return the entries of the lists with these keys. A file counts as one entry."""
    entries: set[str] = set()
    for value in filter(None, map(table.get, keys)):
        entries.update([value] if isinstance(value, str) else value)
    return entries


def _copy_keys(target: Table, source: Table, keys: Iterable[str]) -> dict[str, Any]:
    table = dict(target)
    for key in keys:
        table.pop(key, None)
        if key in source:
            table[key] = source[key]
    return table
