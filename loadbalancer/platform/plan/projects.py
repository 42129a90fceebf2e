"""Decides which services are wanted when one of several owners changes its own. No I/O.

A service belongs either to a project, which `up` and `down` change, or to the load balancer's own
configuration, which `apply`, SIGHUP and a start change. Its project is then the empty string.
"""

from collections.abc import Collection, Sequence

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.diff import diff_part
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.options.uploaded import UploadedCode
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion, get_spec
from loadbalancer.config.services import format_route
from loadbalancer.config.values.data_paths import FormerName
from loadbalancer.errors import BadRequestError, ConflictError
from loadbalancer.migrations.specs import select_late_options
from loadbalancer.platform.plan import renaming
from loadbalancer.platform.state import config_merge
from loadbalancer.platform.state.deployment import DeploymentStage
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import (
    DesiredServiceList,
    ServiceEntry,
    check_routes,
    index_by_name,
)


def replace_own_services(state: DesiredServiceList, services: Sequence[ServiceEntry]) -> list[ServiceEntry]:
    """Return the wanted services after an `apply` of `services`. It takes over any that it names.

    Raises:
        ConflictError: A route belongs to a project.
    """
    named = index_by_name(services)
    others = [entry for entry in state.wanted if entry.project and entry.name not in named]
    check_routes(services, state.list_route_holders(index_by_name(others)))
    return [*services, *others]


def update_project(
    state: DesiredServiceList, services: Sequence[ServiceEntry], *, runs_sample: bool
) -> list[ServiceEntry]:
    """Return the wanted services after an `up` of `services`.

    Args:
        runs_sample: Whether the `default` service runs the sample program. It then makes way, unless somebody
            has given it options and it is in nobody's way.

    Raises:
        ConflictError: A name belongs to another project, or a route to another service.
    """
    wanted = index_by_name(state.wanted)
    owners = state.projects
    for entry in services:
        if (owner := owners.get(entry.name, "")) not in ("", entry.project):
            former = FormerName(owner, entry.name)
            if renaming.get_former_name(entry) == former:
                continue

            problem = f"the service {entry.name} belongs to the project {owner}"
            remedy = Message(
                "rename the service, or if this is that project, run: ", Command("up", project=owner)
            )
            remedy = Message(
                remedy, f"; if you have renamed the project, add {renaming.format_key(entry, former)}"
            )
            if entry.name in state.retired:
                problem += ", which has removed it but keeps its versions"
                remedy = Message(remedy, "; to delete the versions, run: ", Command("forget", [entry.name]))
            raise ConflictError(Message(f"{problem}; ", remedy), code=ErrorCode.SERVICE_IN_USE)

    routes = {route for entry in services for route in entry.routes}
    sample = wanted.get(DEFAULT_SERVICE) if runs_sample else None
    if sample is not None and not (sample.options.to_json() and routes.isdisjoint(sample.routes)):
        del wanted[DEFAULT_SERVICE]

    named = index_by_name(services)
    others = {name: entry for name, entry in wanted.items() if name not in named}
    projects = {entry.project for entry in services}
    foreign = {name for name, entry in others.items() if projects - {entry.project}}
    check_routes(services, [*others.values(), *state.list_route_holders(foreign)])
    return [*(wanted | named).values()]


def reserve(entry: ServiceEntry) -> ServiceEntry:
    """Return the entry with which a new service waits for its code. It has no route and starts nothing."""
    # A service that returns after `down` loads its saved state under this entry, and so migrates it.
    options = ServiceOptions.model_validate(
        {"code": entry.options.code, "replicas": 0, **select_late_options(vars(entry.options))}
    )
    return entry.model_copy(update={"options": options, "without": (*entry.without, *entry.routes)})


def remove_from_project(
    state: DesiredServiceList, project: str, names: Collection[str]
) -> list[ServiceEntry]:
    """Return the wanted services after a `down` of `names`. A service that is already gone is no error.

    Raises:
        BadRequestError: A service belongs to somebody else.
    """
    for entry in state.wanted:
        if entry.name in names and entry.project != project:
            owner = f"the project {entry.project}" if entry.project else "the server's own configuration"
            raise BadRequestError(
                f"the service {entry.name} belongs to {owner}, not to the project {project}",
                code=ErrorCode.SERVICE_IN_USE,
            )
    return [entry for entry in state.wanted if entry.name not in names]


def list_dropped(
    state: DesiredServiceList, project: str, names: Collection[str], file: str = ""
) -> list[str]:
    """Return the project's services that are not among `names`, and came from `file` if that is given."""
    return [
        entry.name
        for entry in state.wanted
        if entry.project == project
        and entry.name not in names
        and file in ("", entry.origin["file"] if entry.origin else "lb.toml")
    ]


def find_deployed_code(desired: DesiredService, digest: str) -> UploadedCode | None:
    """Return the code with this digest if the next version would build on it, or else None."""
    versions = [desired.expected_version]
    if desired.preparing is not None:
        versions.append(desired.get_version(desired.preparing.new))
    for version in filter(None, versions):
        spec = version.spec
        if spec.code == digest and not spec.awaits_upload:
            return UploadedCode(
                digest=digest,
                folder=spec.files or None,
                image=spec.image or None,
                commit=version.commit,
                commit_subject=version.commit_subject,
            )
    return None


def list_rolled_back(desired: DesiredService) -> list[ServiceVersion]:
    """Return the retained versions that a user has rolled back, during or after their deployment."""
    aborted = {
        record.new
        for record in desired.deployments
        if record.is_manual_rollback
        and record.stage in (DeploymentStage.ROLLING_BACK, DeploymentStage.ROLLED_BACK)
    }
    numbers = {*desired.rejected} | (aborted - desired.served.keys())
    return [version for version in desired.versions if version.number in numbers]


def find_redeployed(desired: DesiredService, spec: ServiceSpec, image: ImageRecord | None) -> int | None:
    """Return the number of a rolled-back version whose code or settings `spec` brings back, or None.

    Args:
        image: The image to which the tag in `spec` points now, if that is known.
    """

    def has_same_code(version: ServiceVersion | None) -> bool:
        if version is None:
            return False
        if spec.code or version.spec.code:
            return version.spec.code == spec.code
        return image.has_same_content(version.image_record) if image else version.spec.image == spec.image

    running = desired.expected_version
    wanted = config_merge.add_deployed_variables(spec, running, desired.applied) if running else spec
    edited = {*diff_part(get_spec(running), wanted)} - {"code", "image"}
    versions = {version.number: version for version in desired.versions}
    predecessors = {
        record.new: versions.get(record.old) for record in reversed(desired.deployments) if record.old
    }
    for version in reversed(list_rolled_back(desired)):
        # A rollback has undone only what the version changed, and not what it shares with its predecessor.
        before = predecessors.get(version.number) or running
        undone = {*diff_part(get_spec(before), version.spec)}
        restored = (undone & edited) - {*diff_part(version.spec, wanted)}
        if restored or (has_same_code(version) and not has_same_code(before) and not has_same_code(running)):
            return version.number
    return None


def describe_reserved_routes(entry: ServiceEntry) -> str:
    """Say that a new service reserves its routes although it has failed to start, and how to free them."""
    routes = ", ".join(map(_describe_route, entry.routes))
    return Problem(
        f"it has no version, so requests for {routes} get 503",
        Remedy("to deploy it after a fix, run", Command("up")),
        Remedy("to remove it, run", Command("down", [entry.name])),
    )


def _describe_route(route: RouteKey) -> str:
    host, path = route
    if host:
        return format_route(route)
    return f"{path} on any host" if path else "any host"


def list_kept_variables(desired: DesiredService, configured: Collection[str]) -> list[str]:
    """Return the variables that only `deploy` has set, which `up` leaves alone."""
    applied = desired.expected_spec
    version = desired.expected_version
    if version is None:
        return []
    return [
        name for name, _ in config_merge.select_deployed_variables(version, applied) if name not in configured
    ]
