"""The desired state of the whole load balancer: its services, with their options and routes. No I/O.

`apply`, `forget`, SIGHUP and startup all update this state. Each service's members, versions and deployment
are stored separately (`platform.state.desired`), so that `/add` writes only one service's state.
"""

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.status import ProjectOrigin, ServiceOwner
from loadbalancer.config.access_controls import Controls, select_access
from loadbalancer.config.diff import diff_part
from loadbalancer.config.options.data import DataOptions
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.config.options.group import OptionGroup
from loadbalancer.config.options.operation import OperationOptions
from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.config.options.route_tables import merge_route_edits
from loadbalancer.config.options.routes import RouteKey, RouteSettings, expand_routes
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.secret_paths import SECRET_PATH_OPTIONS
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import FileSource, ServiceSettings, find_route_conflict, is_sample
from loadbalancer.config.settings import PATH_OPTIONS, Settings
from loadbalancer.config.values.mounts import list_data_mounts
from loadbalancer.errors import BadRequestError, ConflictError
from loadbalancer.fleet.state.store import StoredState
from loadbalancer.migrations.formats import Json
from loadbalancer.migrations.service_list import migrate_service_list
from loadbalancer.platform.state.reconfiguration import ServiceChangeRequest

STATE_SERVICE_NAME = "_plan"
"""The list of services is stored as `FLEET._plan`, beside each `FLEET.SERVICE`. No service has this name."""


def _drop_unknown_options(options: Any) -> Any:
    """A later release may store an option without raising the format, if ignoring it does no harm."""
    if not isinstance(options, dict):
        return options
    return {name: value for name, value in options.items() if name in ServiceOptions.model_fields}


class ServiceEntry(RouteSettings):
    """One service as its owner has declared it: its name, its routes and its options.

    Which options have an effect depends on the backend, so `ServiceConfig` is derived from this.
    """

    name: str
    options: Annotated[ServiceOptions, BeforeValidator(_drop_unknown_options)] = Field(
        default=ServiceOptions.select(), repr=False
    )
    files: dict[str, FileSource] = Field(default={}, repr=False)
    """For each option whose value was read from a file, where it was read from."""
    project: str = ""
    """The project whose `up` has set this entry, or empty for the load balancer's own configuration."""
    origin: ProjectOrigin | None = None
    """For a project, where its `up` ran. None if that is unknown."""
    env_sources: dict[str, str] = Field(default={})
    """See `ServiceSettings`. The files of a project are on its client."""
    is_new: bool = False
    """Whether a configuration change has added this active service, and it has not served yet."""
    has_default_count: bool = False
    """Whether `replicas` was left out, until `default_counts` has chosen its value."""

    @classmethod
    def from_service(cls, service: ServiceSettings) -> Self:
        # The detour through JSON gives each value the form that it will have after a restart.
        options = ServiceOptions.model_validate(service.settings.dump_service_options())
        routes = service.route_settings.route_fields
        files, env_sources = dict(service.files), dict(service.env_sources)
        return cls(
            name=service.name,
            options=options,
            files=files,
            env_sources=env_sources,
            has_default_count=service.has_default_count,
            **routes,
        )

    @property
    def is_sample(self) -> bool:
        """Whether the options name nothing to serve, so that the sample program would run."""
        return is_sample(Settings.select(self.options).service_spec())

    @property
    def is_codeless(self) -> bool:
        """Whether the service has neither uploaded code nor a web process."""
        return not (self.options.web or self.options.code)

    @property
    def access(self) -> Controls:
        return select_access(vars(self.options))

    @property
    def secret_files(self) -> list[Path]:
        """The files of this machine from which secret options were read."""
        sources = (self.files.get(PATH_OPTIONS[name].read_into) for name in SECRET_PATH_OPTIONS)
        paths = [path for source in sources if source for path in source.paths]
        paths += filter(None, (table.basic_auth_file for table in self.options.route.values()))
        return [*map(Path, paths)]

    @property
    def volumes(self) -> dict[str, bool]:
        """Whether the service writes to each of its named volumes and bind mounts, by source."""
        mounts = list_data_mounts(self.options.volume)
        written = {mount.source for mount in mounts if mount.is_writable}
        return {mount.source: mount.source in written for mount in mounts if mount.source}

    @property
    def users_file(self) -> FileSource | None:
        """Where the users of `basic-auth` were read from."""
        return self.files.get("basic_auth")

    @property
    def env_file(self) -> FileSource | None:
        """Where the variables of `env` were read from."""
        return self.files.get("env")

    def compute_fingerprint(self) -> str:
        """Return a hash of the routes and options, by which a service recognizes an unchanged entry."""
        described = [self.options.to_json(), self.hosts, self.paths, self.strip_path, self.without]
        return hashlib.sha256(json.dumps(described, sort_keys=True).encode()).hexdigest()[:32]

    @property
    def request_settings(self) -> RequestSettings:
        """The part of the entry that a version stores beside its spec."""
        options = RequestOptions.select(self.options)
        return RequestSettings(**self.route_fields, options=options, users_file=self.users_file)

    def to_config(self, spec: ServiceSpec) -> ServiceConfig:
        """Return the configuration that this entry asks for, given its spec on the server's backend."""
        options = self.options
        limits = {name: table.max_memory_restart for name, table in options.process.items()}
        return ServiceConfig(
            spec=spec,
            settings=self.request_settings,
            operation=OperationOptions.select(options),
            data=DataOptions.select(options),
            start_first=tuple(sorted(options.start_first_types)),
            worker_memory_restart={name: limit for name, limit in limits.items() if limit},
        )

    def to_request(self, spec: ServiceSpec) -> ServiceChangeRequest:
        """Return the request for a change to this entry. The plan and the change itself both use it."""
        return ServiceChangeRequest(
            config=self.to_config(spec), fingerprint=self.compute_fingerprint(), project=self.project
        )

    def with_options(self, *groups: OptionGroup) -> Self:
        """Return a copy of this entry in which `groups` replace its own options of their kinds."""
        return self.model_copy(update={"options": ServiceOptions.select(self.options, *groups)})

    def with_config(self, config: ServiceConfig) -> Self:
        """Return a copy of this entry with everything in `config` except the spec."""
        return self.with_request_settings(config.settings, config.operation, config.data)

    def with_request_settings(self, settings: RequestSettings, *groups: OptionGroup) -> Self:
        """Like `with_options`, but also take the routes and the request options of a version."""
        return self.with_options(settings.options, *groups).model_copy(update=settings.route_fields)

    def with_routes(self, routes: Sequence[RouteKey]) -> Self:
        """Return a copy of this entry that has exactly these routes."""
        if set(self.routes) == set(routes):
            return self

        # The first host is the one to which others redirect, so the entry's own keep their order.
        hosts = self.hosts
        paths = self.paths
        if routes:
            ordered = [route for route in self.routes if route in routes] + list(routes)
            hosts = tuple(dict.fromkeys(host for host, _ in ordered))
            paths = tuple(dict.fromkeys(path or "/" for _, path in ordered))
        if hosts == ("",):
            hosts = ()
        if paths == ("/",):
            paths = ()

        excluded = tuple(route for route in expand_routes(hosts, paths) if route not in routes)
        return self.model_copy(update={"hosts": hosts, "paths": paths, "without": excluded})

    def build_settings(self, global_settings: GlobalOptions) -> ServiceSettings:
        """Return the service with its routes, its options and the global options."""
        service = ServiceSettings.from_routes(self.name, Settings.select(self.options), self)
        return service.with_global_settings(global_settings)

    def with_changes(self, before: "ServiceEntry", after: "ServiceEntry") -> Self:
        """Three-way merge: return this entry with the changes from `before` to `after` applied."""
        changed = {*before.options.list_edited(after.options)}
        for name in {*before.files, *after.files}:
            current, old, new = (entry.files.get(name) for entry in (self, before, after))
            if current is not None and current == new:
                changed.add(name)  # `apply` may have read the file when its contents differed from `before`.
            elif current is not None and old == new and name == "basic_auth":
                changed.discard(name)  # The active users come from another file.
            elif current == old and getattr(self.options, name) == getattr(before.options, name):
                changed.add(name)  # Only the file source changed.

        tables = merge_route_edits(self.options.route, before.options.route, after.options.route)
        options = self.options.with_options_of(after.options, changed).model_copy(update={"route": tables})
        files = {name: source for name, source in self.files.items() if name not in changed}
        files |= {name: source for name, source in after.files.items() if name in changed}

        moved = {name: value for name, value in after.route_fields.items() if value != getattr(before, name)}
        sources = (after if options.process == after.options.process else self).env_sources
        return self.model_copy(update={"options": options, "files": files, "env_sources": sources, **moved})


class LoadedConfig(BaseModel):
    """The services as loaded from the command line, the environment and the `--config` file.

    Args:
        services: The configured services.
        read_at: When they were loaded, as a Unix timestamp.
        directory: The working directory, to which their paths are relative. It is empty if it is unknown.
    """

    model_config = ConfigDict(frozen=True)

    services: tuple[ServiceEntry, ...] = ()
    read_at: float = 0.0
    directory: str = ""


class GroupRollback(BaseModel):
    """What a rollback of several services asks of each, and what it takes to reverse that.

    Args:
        key: The command's idempotency key. Each service records it in its deployment.
        versions: The version to which each service returns, by name.
        restores_access: Whether the user has agreed to loosen access controls.
        removed: The services that the undone change had added. They are wanted again if the rollback fails.
        restored: The names of those that it had removed. They are removed again if the rollback fails.
    """

    model_config = ConfigDict(frozen=True)

    key: str
    versions: dict[str, int] = {}
    restores_access: bool = False
    removed: tuple[ServiceEntry, ...] = ()
    restored: tuple[str, ...] = ()


class RemotePart(BaseModel):
    """The part of a change that other load balancers carry out, as its client has reported it.

    Args:
        id: The name that the client has given to the change.
        expires_at: When the client is presumed dead unless it has decided, as a Unix timestamp.
        failure: Why the change has failed. It is empty if it has succeeded, and None until that is decided.
    """

    model_config = ConfigDict(frozen=True)

    id: str
    expires_at: float
    failure: str | None = None


class ChangeGroup(BaseModel):
    """The services that one command adds, changes and removes together. See `change_groups`.

    A rollback has the ID of the change that it undoes. If it fails, the next one thus finds the same
    services.
    """

    model_config = ConfigDict(frozen=True)

    id: str
    services: tuple[str, ...]
    rollback: GroupRollback | None = None
    remote: RemotePart | None = None


class ServiceListChange(BaseModel):
    """The services that a project's last change has added and removed, which `rollback` has to know.

    Args:
        group: The ID of the change.
        started_at: When it began, as a Unix timestamp.
        removed: The entries with which those services last served.
        rollback_key: Empty, unless the change is a rollback. It then lists no services, because a second
            rollback must not undo the first.
    """

    model_config = ConfigDict(frozen=True)

    group: str
    started_at: float
    added: tuple[str, ...] = ()
    removed: tuple[ServiceEntry, ...] = ()
    rollback_key: str = ""


class DesiredServiceList(StoredState):
    """The desired state of all services, together with the options and routes that are active so far.

    Args:
        given: The configuration that was last merged into this state. The next one is compared with it to
            find what changed.
        wanted: The services as their owners have last configured them.
        services: The services that exist now, with the routes that they have. The options are only a copy of
            what each pool has in effect, for the time until that pool has started.
        groups: The unfinished or failed change of each project that has changed several services at once.
        list_changes: The last change of each project, if it has added or removed services.
        withdrawn: The names of the services whose latest removal was a rollback of their addition.
        retired: The names of removed services whose versions are still stored.
        retired_projects: The project of each retired service that had one. Its versions hold that project's
            secrets.
        retired_origins: The origin of each retired service that had one.
        retired_options: The access controls and volumes of each retired service that had any, so that it
            cannot return without them unnoticed.
        volume_owners: The project that first wrote to each volume. See `find_volume_owners`.
        state_volume: The ID of the volume that the sample's Compose file had mounted, or "" with any other
            way of starting. See `samples.compose`.
    """

    given: LoadedConfig = LoadedConfig()
    wanted: tuple[ServiceEntry, ...] = ()
    services: tuple[ServiceEntry, ...] = ()
    groups: dict[str, ChangeGroup] = {}  # noqa: RUF012 (pydantic copies it)
    list_changes: dict[str, ServiceListChange] = {}  # noqa: RUF012
    withdrawn: tuple[str, ...] = ()
    retired: tuple[str, ...] = ()
    retired_projects: dict[str, str] = {}  # noqa: RUF012 (pydantic copies it)
    retired_origins: dict[str, ProjectOrigin] = {}  # noqa: RUF012
    retired_options: dict[str, ServiceOptions] = Field(default={}, repr=False)
    volume_owners: dict[str, str] = {}  # noqa: RUF012
    state_volume: str = ""

    @staticmethod
    def migrate(document: Json) -> Json:
        return migrate_service_list(document)

    @property
    def projects(self) -> dict[str, str]:
        """The project of each service that is wanted, is being removed or is retired, by service name."""
        return self.retired_projects | {entry.name: entry.project for entry in (*self.services, *self.wanted)}

    @property
    def owners(self) -> dict[str, ServiceOwner]:
        """The project and the origin of each service that has a project, by service name."""
        origins = self.retired_origins | {
            entry.name: entry.origin for entry in (*self.services, *self.wanted)
        }
        return {
            name: ServiceOwner(project=project, origin=origins.get(name))
            for name, project in self.projects.items()
            if project
        }

    @property
    def destinations(self) -> dict[str, str]:
        """The `--destination` of each service that has a project, or an empty string, by service name."""
        projects = set(self.projects.values())
        return {name: _find_destination(name, owner, projects) for name, owner in self.owners.items()}

    def list_names(self) -> list[str]:
        """Return the names of all services that may have a saved state, including the retired ones."""
        return [*index_by_name((*self.services, *self.wanted)), *self.retired]

    def list_route_holders(self, names: Collection[str]) -> list[ServiceEntry]:
        """Return the entries whose routes are reserved for the named services. After a rollback or a failed
        change, a service may have other routes than its configuration names.
        """
        return [entry for entry in (*self.wanted, *self.services) if entry.name in names]

    def find_volume_owners(self) -> dict[str, str]:
        """Return the owner of each volume, by source. A volume without a stored owner belongs to the first
        service that writes to it.

        A project keeps a volume that it no longer mounts, because the data stays and a rollback may need it.
        The server's own configuration owns a volume only while it mounts it.
        """
        projects = {*self.projects.values()}
        owners = {source: owner for source, owner in self.volume_owners.items() if owner in projects}
        for entry in self.wanted:
            for source, is_writable in entry.volumes.items():
                if is_writable:
                    owners.setdefault(source, entry.project)
        return owners

    def _with_volume_owners(self) -> Self:
        owners = {source: owner for source, owner in self.find_volume_owners().items() if owner}
        return self.model_copy(update={"volume_owners": owners})

    def with_services(self, services: Sequence[ServiceEntry], given: LoadedConfig) -> Self:
        """Return a copy of this state that wants `services`, with `given` as the last merged configuration.
        None of these services counts as retired any longer.
        """
        names = index_by_name(services)
        state = self._with_retired([name for name in self.retired if name not in names])
        return state.model_copy(update={"given": given, "wanted": tuple(services)})._with_volume_owners()

    def _with_retired(self, names: Sequence[str]) -> Self:
        projects = {name: project for name, project in self.projects.items() if project and name in names}
        owners = self.owners
        origins = {name: origin for name in projects if (origin := owners[name]["origin"])}
        kept = self.retired_options | {
            entry.name: _select_retired_options(entry) for entry in self.services if entry.name in names
        }
        return self.model_copy(
            update={
                "retired": tuple(names),
                "retired_projects": projects,
                "retired_origins": origins,
                "retired_options": {
                    name: kept[name] for name in names if name in kept and kept[name].to_json()
                },
            }
        )

    def with_group(self, project: str, group: ChangeGroup | None) -> Self:
        """Return a copy of this state in which `group` is the project's latest change."""
        groups = {other: stored for other, stored in self.groups.items() if other != project}
        if group is not None:
            groups[project] = group
        return self.model_copy(update={"groups": groups})

    def with_withdrawn(self, names: Iterable[str]) -> Self:
        return self.model_copy(update={"withdrawn": tuple(sorted(names))})

    def with_list_change(self, project: str, change: ServiceListChange | None) -> Self:
        changes = {other: stored for other, stored in self.list_changes.items() if other != project}
        if change is not None:
            changes[project] = change
        return self.model_copy(update={"list_changes": changes})

    def merge_config(self, loaded: LoadedConfig) -> Self:
        """Return a copy of this state that includes the differences between the previously merged
        configuration and `loaded`.

        Changes made with `apply` are kept. If they conflict with `loaded`, then `loaded` takes precedence.
        The services of projects stay, unless `loaded` adds one of the same name. The sample service does not
        join them.

        Raises:
            ConflictError: `loaded` needs a route of a project.
        """
        before = index_by_name(self.given.services)
        after = index_by_name(loaded.services)
        wanted = index_by_name(self.wanted)
        if wanted == before:
            return self.with_services(loaded.services, loaded)

        desired = dict(wanted)
        for name in before.keys() - after.keys():
            if name in desired and not desired[name].project:
                del desired[name]
        has_projects = any(entry.project for entry in self.wanted)
        for name, entry in after.items():
            if name in before and name in desired:
                desired[name] = desired[name].with_changes(before[name], entry)
            elif has_projects and name == DEFAULT_SERVICE and entry.is_sample:
                continue
            elif name not in before or diff_part(before[name], entry):
                desired[name] = entry

        # A rollback may have given a project a route that its configuration no longer names.
        projects = [entry for entry in self.services if entry.name in desired and desired[entry.name].project]
        edited = [entry for name, entry in desired.items() if not entry.project and entry != wanted.get(name)]
        check_routes(edited, projects)

        # An unchanged configuration undoes nothing. `down` may have removed the last service, and a rollback
        # may have restored one whose route the configuration gives to another.
        if before == after and desired == wanted:
            return self.with_services(self.wanted, loaded)
        if (desired or before == after) and not find_route_conflict(desired.values()):
            return self.with_services([*desired.values()], loaded)
        others = [entry for entry in self.wanted if entry.project and entry.name not in after]
        check_routes(loaded.services, others)
        return self.with_services([*loaded.services, *others], loaded)

    def without_services(self, keep_versions: Mapping[str, bool]) -> Self:
        """Return a copy of this state without the services whose replicas have just been removed. A service
        that has meanwhile been added to the configuration again is kept.

        Args:
            keep_versions: Maps the name of each removed service to whether its versions are still stored, in
                which case it is listed in `retired`.
        """
        if not keep_versions:
            return self
        removed = keep_versions.keys() - index_by_name(self.wanted)
        services = tuple(entry for entry in self.services if entry.name not in removed)
        retired = {*self.retired} - removed | {name for name in removed if keep_versions[name]}
        return self._with_retired(sorted(retired)).model_copy(update={"services": services})

    def forget_service(self, name: str) -> Self:
        """Return a copy of this state without any trace of a retired service, whose entry holds secrets."""
        state = self.without_services({name: False}).with_withdrawn({*self.withdrawn} - {name})
        for project, change in self.list_changes.items():
            removed = tuple(entry for entry in change.removed if entry.name != name)
            state = state.with_list_change(project, change.model_copy(update={"removed": removed}))
        return state

    def check_retired(self, name: str) -> None:
        """Check that the named service has been removed and still has stored versions that can be deleted.

        Raises:
            ConflictError: The service still exists.
            BadRequestError: No versions of the service are stored.
        """
        if entry := index_by_name(self.services).get(name):
            step = (
                Message("run: ", Command("down", [name]))
                if entry.project
                else "apply a configuration without it"
            )
            raise ConflictError(
                Message(f"the service '{name}' still exists; first ", step), code=ErrorCode.SERVICE_IN_USE
            )
        if name not in self.retired:
            retired = ", ".join(self.retired) or "none"
            raise BadRequestError(
                f"no versions are stored for the service '{name}'; removed services: {retired}",
                code=ErrorCode.UNKNOWN_SERVICE,
            )


def _find_destination(service: str, owner: ServiceOwner, projects: Collection[str]) -> str:
    if (origin := owner["origin"]) and "destination" in origin:
        return origin["destination"]

    # An origin from before 2.0 has none, but names such as `web-staging` of `shop.staging` show it.
    # A directory `example.com` gives such names too, so the project without the suffix must also exist.
    production, _, suffix = owner["project"].rpartition(".")
    return suffix if production and production in projects and service.endswith(f"-{suffix}") else ""


def _select_retired_options(entry: ServiceEntry) -> ServiceOptions:
    return ServiceOptions.model_validate({**entry.access, "volume": entry.options.volume})


def check_routes(services: Iterable[ServiceEntry], others: Iterable[ServiceEntry]) -> None:
    """Raise `ConflictError` if one of `services` has a route of one of the `others`, and name its owner."""
    owners = {route: other for other in others for route in other.routes}
    for entry in services:
        for host, path in entry.routes:
            if (other := owners.get((host, path))) is not None:
                problem = (
                    f"host of the service {entry.name}: {host or 'every host'}, path {path or '/'}, belongs "
                    f"to the service {other.name} of {describe_owner(other.project)}"
                )

                remedy = "remove it there first"
                if entry.project and other.project == entry.project:
                    remedy = Message("first run: ", Command("down", [other.name]))
                    if other.options.persist and entry.options.renamed_from is None:
                        key = f'renamed-from = "{other.name}"'
                        remedy = Message(f"if you have renamed it, set {key} to keep its data, and ", remedy)

                raise ConflictError(
                    Message(f"{problem}; choose another, or ", remedy), code=ErrorCode.ROUTE_IN_USE
                )


def describe_owner(project: str) -> str:
    return f"the project {project}" if project else "the server's own configuration"


def index_by_name(services: Iterable[ServiceEntry]) -> dict[str, ServiceEntry]:
    return {entry.name: entry for entry in services}
