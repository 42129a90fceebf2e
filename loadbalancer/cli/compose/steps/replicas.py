"""Finds what replicas take over from Compose's containers: anonymous volumes, and a worker's identity."""

import json
from collections.abc import Sequence

from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.containers.config import (
    LABEL_HOSTNAME,
    LABEL_NUMBER,
    get_labels,
    parse_replica_identity,
)
from loadbalancer.backends.docker.containers.names import LEFT_MARKER, OLD_MARKER, format_marked_name
from loadbalancer.backends.docker.volumes import anonymous as anonymous_volumes
from loadbalancer.cli.client.containers import run_docker
from loadbalancer.cli.compose.reading.model import get_container_name
from loadbalancer.cli.compose.reading.observed import ObservedProject, is_running
from loadbalancer.cli.compose.reading.plan import WebPlan
from loadbalancer.cli.compose.reading.project import ComposeProject, Container, RawTemplate
from loadbalancer.config.container_template import COMPOSE_SERVICE_KEY, ComposeService
from loadbalancer.config.service_spec import WEB


def find_anonymous_volumes(web: WebPlan, observed: ObservedProject) -> dict[str, str]:
    """Return the existing anonymous volumes of a web service, by mount point.

    The container that Compose has for the service has the newest data. If that is a load balancer, it may
    mount none of it, so the first replica and its marker are read too.
    """
    if not web.web.anonymous_volumes:
        return {}

    fleet = f"{web.fleet}.{web.web.name}"
    volumes: dict[str, str] = {}
    for marker in _list_markers(fleet):
        volumes |= marker.mounts

    first = [
        replica
        for replica in observed.list_replicas(web.fleet, WEB)
        if get_labels(replica)[LABEL_NUMBER] == "1"
    ]
    own = observed.find_load_balancer(web.fleet)
    # If several containers have a volume at one mount point, the last one wins.
    for container in filter(None, (*first, own, *observed.list_plain(web.web.service)[:1])):
        volumes |= anonymous_volumes.find_unnamed_mounts(container)

    existing = run_docker("volume", "ls", "--quiet").split()
    return {target: name for target, name in volumes.items() if name in existing}


def _list_markers(fleet: str) -> list[anonymous_volumes.VolumeMarker]:
    names = run_docker(
        *("volume", "ls", "--quiet", f"--filter=label={anonymous_volumes.LABEL_FLEET}={fleet}"),
        f"--filter=label={anonymous_volumes.LABEL_REPLICA}={WEB}-1",
    ).split()
    return anonymous_volumes.parse_markers(
        json.loads(run_docker("volume", "inspect", *names)) if names else ()
    )


def list_stale_replicas(web: WebPlan, observed: ObservedProject) -> list[Container] | None:
    """Return the containers of a removed load balancer that the next one must not adopt. Return None if the
    fleet simply continues, because its load balancer exists or its web replicas still serve.
    """
    is_serving = any(map(is_running, observed.list_replicas(web.fleet, WEB)))
    if observed.find_load_balancer(web.fleet) or (is_serving and not observed.list_plain(web.web.service)):
        return None
    # Compose has kept the workers as its own. Only the saved state tells which version they run.
    return [
        replica
        for replica in observed.list_replicas(web.fleet)
        if web.fleet not in observed.saved or get_labels(replica).get(compose_labels.LABEL_ONE_OFF) != "False"
    ]


def may_resume(web: WebPlan, observed: ObservedProject) -> bool:
    """Return whether stale replicas start again if their version stays, as after `docker compose down`."""
    return web.fleet in observed.saved and not observed.list_plain(web.web.service)


def list_abandoned_replicas(web: WebPlan, observed: ObservedProject) -> list[Container]:
    """Return the stale replicas that leave the site even if the files are unchanged."""
    return [] if may_resume(web, observed) else list_stale_replicas(web, observed) or []


def keep_stale_replicas(
    web: WebPlan, observed: ObservedProject, stale: Sequence[Container], *, resumes: bool
) -> list[Container]:
    """Name stopped replicas as kept containers, which the next load balancer takes over. Return those that
    cannot be kept.

    Args:
        resumes: Whether their version stays. If not, the loss of their data has had consent.
    """
    has_plain = bool(observed.list_plain(web.web.service))
    others = []
    for replica in stale:
        labels = get_labels(replica)

        # Compose would start a kept worker. A reused replica would lack the volumes of Compose's container.
        is_worker = labels.get(compose_labels.LABEL_ONE_OFF) == "False"
        is_outdated = has_plain and bool(anonymous_volumes.find_unnamed_mounts(replica))
        if is_worker or is_outdated or LABEL_HOSTNAME not in labels or "*" in web.settings.disposable:
            others.append(replica)
            continue

        # Nobody has been asked about the files of a job.
        marker = LEFT_MARKER if resumes or parse_replica_identity(labels) is None else OLD_MARKER
        run_docker("rename", replica["Id"], format_marked_name(replica, marker))
    return others


def hand_over_volumes(web: WebPlan, observed: ObservedProject, stale: Sequence[Container]) -> None:
    """Pass the anonymous volumes of Compose's containers, and of `stale` replicas, to the next replicas."""
    sources = {}
    for replica in stale:
        if identity := parse_replica_identity(get_labels(replica)):
            sources[identity.process, identity.number] = replica
    for process in web.processes:
        for number, container in enumerate(observed.list_plain(process.service), 1):
            sources[web.get_process_type(process), number] = container
    fleet = f"{web.fleet}.{web.web.name}"
    for (process_type, number), container in sources.items():
        if marker := anonymous_volumes.build_handover_marker(fleet, process_type, container, number):
            labels = (f"--label={name}={value}" for name, value in marker["Labels"].items())
            run_docker("volume", "create", *labels, marker["Name"])


def identify_workers(project: ComposeProject, web: WebPlan, templates: dict[str, RawTemplate]) -> None:
    """Add to each worker's template the labels and the names of the container that Compose would create."""
    hashes = project.read_config_hashes() if web.workers else {}
    for name in (worker.service for worker in web.workers):
        service = project.model["services"][name]
        hostnames = [name, get_container_name(project.model, name)]
        aliases = tuple(
            (project.model["networks"][network]["name"], alias)
            for network, attachment in service.get("networks", {}).items()
            for alias in (*hostnames, *(attachment or {}).get("aliases", ()))
        )

        templates[name][COMPOSE_SERVICE_KEY] = ComposeService(
            name=name,
            config_hash=hashes[name],
            image_digest=templates[name]["Config"]["Labels"].get(compose_labels.LABEL_IMAGE, ""),
            aliases=aliases,
        ).model_dump(mode="json")
