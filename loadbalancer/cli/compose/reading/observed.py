"""What a project has on the engine at one moment: its containers, and the saved state of its fleets.

Every call of `docker` starts a process, and perhaps an SSH connection. `up` therefore observes the project
once, and its checks are pure functions of the result.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.containers.config import (
    LABEL_FLEET,
    LABEL_NUMBER,
    LABEL_PROCESS,
    get_container_env,
    get_labels,
)
from loadbalancer.backends.docker.containers.names import KEPT_MARKER, OLD_MARKER, has_marker, is_kept
from loadbalancer.backends.docker.state import store as state_store
from loadbalancer.backends.docker.state.copy import STATE_COPY_FOLDER
from loadbalancer.cli.client.containers import PENDING_SUFFIX, SERVICE_LABEL, read_state_file, run_docker
from loadbalancer.cli.compose.reading.plan import Plan, get_fleet
from loadbalancer.cli.compose.reading.project import ComposeProject, Container
from loadbalancer.cli.errors import CommandError
from loadbalancer.config.service_spec import WEB
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.state.desired import DesiredService

LABEL_DIRECTORY = "com.docker.compose.project.working_dir"


@dataclass(frozen=True, repr=False)
class ObservedProject:
    """The result of `observe_project`. It includes stopped containers.

    Args:
        containers: Compose's containers of the project, and the load balancers.
        replicas: The containers that the load balancers have created.
        saved: The saved state of each web service, by the fleet name of its load balancer.
        other_projects: The containers of other projects that run from the same directory. They are looked up
            only while this project has none.
    """

    containers: Sequence[Container] = ()
    replicas: Sequence[Container] = ()
    saved: Mapping[str, DesiredService] = field(default_factory=dict)
    other_projects: Sequence[Container] = ()

    def list_plain(self, service: str | None = None) -> list[Container]:
        """Return the containers that plain Compose runs for a service, or for all services."""
        return [
            container
            for container in self.containers
            if service in (None, get_service(container)) and not is_load_balancer(container)
        ]

    def list_completed(self) -> set[str]:
        """Return the services of plain Compose that have ended successfully while others still run."""
        if not any(map(is_running, self.containers)):
            return set()  # `docker compose stop` gives the same exit status.
        states = {get_service(container): container["State"] for container in self.list_plain()}
        return {
            name for name, state in states.items() if state["Status"] == "exited" and not state["ExitCode"]
        }

    def list_pending(self) -> list[Container]:
        """Return the load balancers whose transaction has not ended."""
        return [container for container in self.containers if container["Name"].endswith(PENDING_SUFFIX)]

    def find_load_balancer(self, fleet: str) -> Container | None:
        """Return a fleet's load balancer. Its service may have been renamed since it was created."""
        for container in filter(is_load_balancer, self.containers):
            if get_container_env(container).get("LB_FLEET") == fleet and container not in self.list_pending():
                return container
        return None

    def list_replicas(self, fleet: str, process: str | None = None) -> list[Container]:
        """Return a load balancer's containers of one process type, or all of them, except the kept ones."""
        return [
            replica
            for replica in self.replicas
            if _strip_service(get_labels(replica)[LABEL_FLEET]) == fleet
            and not is_kept(replica)
            and process in (None, get_labels(replica).get(LABEL_PROCESS, WEB))
        ]

    def list_workers(self, service: str) -> list[Container]:
        """Return the replicas that Compose takes for containers of a service."""
        wanted = {compose_labels.LABEL_SERVICE: service, compose_labels.LABEL_ONE_OFF: "False"}
        return [replica for replica in self.replicas if wanted.items() <= get_labels(replica).items()]

    def list_containers(self, plan: Plan, service: str) -> list[Container]:
        """Return the containers with a service's program, whether Compose or a load balancer runs them."""
        if (plain := self.list_plain(service)) or (found := plan.find_process(service)) is None:
            return plain or self.list_workers(service)
        web, process = found
        return self.list_replicas(web.fleet, process)


def get_service(container: Container) -> str:
    return get_labels(container)[compose_labels.LABEL_SERVICE]


def get_name(container: Container) -> str:
    return str(container["Name"]).removeprefix("/")


def is_load_balancer(container: Container) -> bool:
    return SERVICE_LABEL in get_labels(container)


def is_running(container: Container) -> bool:
    """Return whether a container needs a stop, which includes one that the engine is about to restart."""
    return bool(container["State"]["Running"])


def get_health(container: Container) -> str:
    """Return `starting`, `healthy` or `unhealthy`, or an empty string if there is no health check."""
    return str((container["State"].get("Health") or {}).get("Status", ""))


def observe_project(project: ComposeProject) -> ObservedProject:
    """Ask the engine about a project."""
    services = {*project.model["services"], *map(project.stored.get_original_name, project.stored.webs)}
    fleets = {get_fleet(project.name, name) for name in services}
    for _ in range(2):
        with suppress(CommandError):  # A job's container can vanish between the listing and the inspection.
            return _observe(project, fleets)
    return _observe(project, fleets)


def observe_replicas(load_balancer: str, timeout: float) -> list[Container]:
    """Return the replicas of the load balancer in a container, and the containers that it keeps for their
    data, without reading the Compose files. The result is empty unless `up` has created that container.
    """
    (own,) = json.loads(run_docker("container", "inspect", "--", load_balancer, timeout=timeout))
    fleet = get_container_env(own).get("LB_FLEET")
    if not is_load_balancer(own) or fleet is None:
        return []
    rows = _list_objects(("ps", "--all"), "ID", (LABEL_FLEET, LABEL_NUMBER), timeout)
    # Jobs have the number 0.
    ids = [id for id, owner, number in rows if _strip_service(owner) == fleet and number != "0"]
    kept = _list_objects(("ps", "--all", f"--filter=name={KEPT_MARKER}"), "ID", (LABEL_FLEET,), timeout)
    ids += [id for id, owner in kept if _strip_service(owner) == fleet and id not in ids]
    replicas = json.loads(run_docker("container", "inspect", *ids, timeout=timeout)) if ids else []
    return sorted(
        (replica for replica in replicas if not has_marker(replica["Name"], replica["Id"], OLD_MARKER)),
        key=get_name,
    )


class _Row(NamedTuple):
    id: str
    fleet: str
    project: str
    one_off: str
    directory: str


def _observe(project: ComposeProject, fleets: Collection[str]) -> ObservedProject:
    labels = (LABEL_FLEET, compose_labels.LABEL_PROJECT, compose_labels.LABEL_ONE_OFF, LABEL_DIRECTORY)
    with ThreadPoolExecutor(1) as executor:
        reading = executor.submit(_read_saved_states, fleets)
        rows = [_Row(*row) for row in _list_objects(("ps", "--all", "--no-trunc"), "ID", labels)]

    replicas = [row.id for row in rows if _strip_service(row.fleet) in fleets]
    of_compose = [row for row in rows if row.one_off == "False" and not row.fleet]
    own = [row.id for row in of_compose if row.project == project.name]
    others = [] if own else [row.id for row in of_compose if row.directory == project.directory]
    ids = [*own, *replicas, *others]
    inspected = sorted(json.loads(run_docker("container", "inspect", *ids)), key=get_name) if ids else []
    containers = [container for container in inspected if container["Id"] in own]

    saved = reading.result()
    for container in filter(is_load_balancer, containers):
        # A prune deletes the state's volumes, and the load balancer then continues from its own copy.
        fleet = get_container_env(container).get("LB_FLEET", "")
        if fleet not in saved:
            path = f"{STATE_COPY_FOLDER}/{fleet}.{get_labels(container)[SERVICE_LABEL]}/state.json"
            with suppress(CommandError, StateCorruptedError):
                desired = DesiredService.parse(read_state_file(get_name(container), path))
                if desired.current:
                    saved[fleet] = desired

    return ObservedProject(
        containers=containers,
        replicas=[container for container in inspected if container["Id"] in replicas],
        saved=saved,
        other_projects=[container for container in inspected if container["Id"] in others],
    )


def _read_saved_states(fleets: Collection[str]) -> dict[str, DesiredService]:
    """Read the states from the engine, because the load balancer may be stopped or gone."""
    command = ("volume", "ls", f"--filter=label={state_store.LABEL_DOCUMENT}")
    labels = (state_store.LABEL_DOCUMENT, state_store.LABEL_ORDER, state_store.LABEL_TEXT)
    objects: dict[str, list[state_store.EngineStateObject]] = {}
    for name, owner, order, payload in _list_objects(command, "Name", labels):
        fleet, _, service = owner.partition(".")
        if fleet in fleets and service:
            sequence = state_store.parse_sequence({state_store.LABEL_ORDER: order})
            objects.setdefault(owner, []).append(state_store.EngineStateObject(name, sequence, payload))
    saved = {}
    for owner, revisions in objects.items():
        desired = _parse_intact_state(revisions)
        if desired is not None and desired.current:
            saved[_strip_service(owner)] = desired
    return saved


def _parse_intact_state(revisions: list[state_store.EngineStateObject]) -> DesiredService | None:
    """Return the copy that the load balancer would load. It reports any damage itself."""
    for text in (state_store.decode_newest(revisions), state_store.decode_fallback(revisions)):
        with suppress(StateCorruptedError):
            return DesiredService.parse(text or "")
    return None


def _list_objects(
    command: Sequence[str], key: str, labels: Sequence[str], timeout: float | None = None
) -> list[list[str]]:
    """Run a listing of `docker`, and return the field `key` and the labels of each object."""
    columns = [f"{{{{json .{key}}}}}", *(f'{{{{json (.Label "{label}")}}}}' for label in labels)]
    listing = run_docker(*command, f"--format=[{','.join(columns)}]", timeout=timeout)
    return [json.loads(line) for line in listing.splitlines()]


def _strip_service(fleet: str) -> str:
    """Return the load balancer's part of a fleet name of the form `FLEET.SERVICE`."""
    return fleet.partition(".")[0]
