"""The steps of `down` for a Compose project."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.backends.docker import compose_labels
from loadbalancer.backends.docker.containers.config import LABEL_FLEET
from loadbalancer.backends.docker.state.copy import STATE_COPY_VARIABLE
from loadbalancer.backends.docker.state.store import LABEL_DOCUMENT
from loadbalancer.backends.docker.volumes.anonymous import find_unnamed_mounts
from loadbalancer.cli.client import containers as connection
from loadbalancer.cli.client.containers import LoadBalancerContainer, list_load_balancers, run_docker
from loadbalancer.cli.compose.checks import access, discarded_files
from loadbalancer.cli.compose.reading import definitions
from loadbalancer.cli.compose.reading.choices import ComposeOptions, write_choices
from loadbalancer.cli.compose.reading.image import ensure_image
from loadbalancer.cli.compose.reading.model import ProjectRefusedError
from loadbalancer.cli.compose.reading.observed import get_name, observe_project
from loadbalancer.cli.compose.reading.plan import get_fleet
from loadbalancer.cli.compose.reading.project import ComposeProject, load_project
from loadbalancer.cli.compose.reading.settings import read_settings
from loadbalancer.cli.compose.steps.builds import remove_previous_tags
from loadbalancer.cli.compose.steps.shared_ports import SharedPorts
from loadbalancer.cli.output.consent import Consent
from loadbalancer.cli.output.messages import print_warning
from loadbalancer.fleet.rules.exit_reasons import SIGKILL_EXIT_CODE


def take_down(
    given: ComposeOptions, names: Sequence[str], prebuilt: str | None, *, yes: bool = False
) -> None:
    """Remove a project's containers, or only those of the named web services, which are then forgotten.

    The named volumes stay in use. Data outside them needs consent.
    """
    project = load_project(given)
    containers = list_load_balancers(project.name)
    known = [*dict.fromkeys((*project.stored.webs, *(balancer.web_service for balancer in containers)))]
    for name in names:
        if name not in known:
            raise ProjectRefusedError(
                f"{name} has no load balancer; to remove another service, run: "
                + project.format_command("down", name),
                code=ErrorCode.UNKNOWN_SERVICE,
            )

    notes = [
        note
        for balancer in containers
        if not names or balancer.web_service in names
        for note in _list_discarded_files(project, balancer)
    ]
    notes += _list_anonymous_volumes(project, names)
    # Without the last web service, the project returns to Compose on purpose.
    for name in names if {*known} - {*names} else ():
        if project.model["services"].get(name, {}).get("ports"):
            with suppress(ProjectRefusedError):
                notes += access.check_removal(name, read_settings(project.model, name).options)
    consent = Consent(yes=yes)
    consent.review(notes)

    # After `docker compose down` and a prune, only the server remembers which service had a host.
    removed = map(project.stored.get_original_name, names or (*known, *project.model["services"]))
    SharedPorts(project.name, consent).remove({get_fleet(project.name, name) for name in removed})
    for web in names or reversed(known):
        image = None
        # They stop first, each within its own grace period, because they may need the web service.
        if workers := project.find_running(project.stored.webs.get(web, ())):
            _stop_workers(list(workers))
        # An `up` that was killed may have left two.
        for container in (balancer.name for balancer in containers if balancer.web_service == web):
            image = run_docker("container", "inspect", "--format={{.Image}}", container)
            run_docker("stop", container)  # The load balancer drains and stops its web replicas.
            run_docker("rm", container)
        original = project.stored.get_original_name(web)
        fleet = get_fleet(project.name, original)
        has_fleet = has_remains(fleet)
        if has_fleet:
            destroy_fleet(project.name, original, fleet, image or ensure_image(prebuilt))
        if has_fleet or any(balancer.web_service == web for balancer in containers):
            print(f"{web}: removed, with its workers and its versions", flush=True)
        else:
            print(f"{web}: its load balancer is already removed", flush=True)
        services = (web, *project.stored.webs.get(web, ()))
        if names and (plain := sorted({*project.find_running(services).values()})):
            command = project.format_command("down", *plain)
            print(f"Compose still runs {', '.join(plain)} itself; to stop it, run: {command}", flush=True)
        # An `up` that was killed may have left the containers of its templates.
        project.remove_services([service + definitions.TEMPLATE_SUFFIX for service in services])
    if names:
        webs = {web: workers for web, workers in project.stored.webs.items() if web not in names}
        originals = {web: name for web, name in project.stored.original_names.items() if web in webs}
        write_choices(
            project.name, project.stored.model_copy(update={"webs": webs, "original_names": originals})
        )
        if not webs:
            connection.forget_project(project.name)
    else:
        project.run("down", failure="Compose could not remove the other services; see its message above")
    remove_previous_tags(project)


def _stop_workers(ids: Sequence[str]) -> None:
    """Stop containers, and name those that the engine had to kill."""
    run_docker("stop", *ids)

    filters = (f"--filter=exited={SIGKILL_EXIT_CODE}", *(f"--filter=id={id}" for id in ids))
    for name in run_docker("ps", "--all", *filters, "--format={{.Names}}").split():
        print_warning(
            f"{name} was killed because it had not exited in time, so a job may be unfinished; set "
            "stop_grace_period above the worker's longest job"
        )


def _list_discarded_files(project: ComposeProject, balancer: LoadBalancerContainer) -> list[PlanNote]:
    """Return the notes about a load balancer's replicas. It may have stopped, so the client reads them."""
    # A mistake in the settings must not keep anybody from stopping the project.
    disposable: list[str] = []
    with suppress(ProjectRefusedError):
        disposable = read_settings(project.model, balancer.web_service).disposable

    return discarded_files.check_load_balancer(balancer.url, balancer.web_service, disposable)


def _list_anonymous_volumes(project: ComposeProject, names: Sequence[str]) -> Iterator[PlanNote]:
    """Yield a note for each volume that only a container refers to, so that the next `up` cannot find it."""
    observed = observe_project(project)
    containers = [] if names else [*observed.list_plain(), *observed.replicas]
    for web in names:
        containers += observed.list_replicas(get_fleet(project.name, project.stored.get_original_name(web)))

    declared = {volume.get("name") for volume in project.model.get("volumes", {}).values()}
    for container in containers:
        for target, volume in find_unnamed_mounts(container).items():
            if volume not in declared:
                problem = Problem(
                    f"the next `up` starts without the data at {target}, which stays in an anonymous volume",
                    Remedy(
                        f'to get it back, mount "kept:{target}", and add this to the top-level volumes',
                        f"kept: {{external: true, name: {volume}}}",
                    ),
                )
                yield make_data_note(get_name(container), "detaches_data", problem)


def list_replicas(fleet: str) -> list[str]:
    """Return the IDs of the containers of a fleet's services, each of which has the fleet `FLEET.SERVICE`."""
    template = f'{{{{.ID}}}} {{{{.Label "{LABEL_FLEET}"}}}}'
    options = ("--all", "--no-trunc", f"--filter=label={LABEL_FLEET}")
    rows = run_docker("ps", *options, "--format", template).splitlines()
    return [id for id, _, name in (row.partition(" ") for row in rows) if name.partition(".")[0] == fleet]


def has_remains(fleet: str) -> bool:
    """Return whether a fleet has containers or a saved state."""
    template = f'{{{{.Label "{LABEL_DOCUMENT}"}}}}'
    saved = run_docker("volume", "ls", f"--filter=label={LABEL_DOCUMENT}", "--format", template).split()
    return any(name.partition(".")[0] == fleet for name in saved) or bool(list_replicas(fleet))


def destroy_fleet(project: str, web: str, fleet: str, image: str) -> None:
    """Remove the replicas, versions and logs of a load balancer that no longer runs."""
    _run_with_state(project, web, image, "destroy", "--yes", fleet)


def retire_fleet(project: str, web: str, fleet: str, image: str) -> None:
    """Make the next load balancer wait for `up`, which continues the version history. See `retirement`."""
    options = ("--entrypoint=python", f"--env={STATE_COPY_VARIABLE}=1")
    _run_with_state(project, web, *options, image, "-m", "loadbalancer.cli.compose.retirement", fleet)


def _run_with_state(project: str, web: str, *arguments: str) -> None:
    """Call `docker run` with the mounts of a load balancer, because the engine may be on another machine."""
    filters = (
        f"--filter=label={compose_labels.LABEL_PROJECT}={project}",
        f"--filter=label={compose_labels.LABEL_VOLUME}={definitions.get_state_volume(web)}",
    )
    volumes = run_docker("volume", "ls", "--quiet", *filters).split()
    mounts = [f"{connection.find_engine_socket()}:{connection.DEFAULT_ENGINE_SOCKET}"]
    mounts += [f"{volume}:{connection.STATE_DIRECTORY}" for volume in volumes[:1]]
    options = ("--rm", "--network=none", *(f"--volume={mount}" for mount in mounts))

    # SELinux would deny access to the engine's socket.
    run_docker("run", "--security-opt=label=disable", *options, *arguments)
