"""The steps of `up` for a Compose project: plan, build, start the dependencies, deploy, start the rest."""

import copy
import json
import shlex
import sys
from collections.abc import Sequence

from loadbalancer.backends.docker.anonymous_volumes import build_handover_marker
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.compose import connection, definitions, description, removal, tables
from loadbalancer.cli.compose import model as queries
from loadbalancer.cli.compose.builds import build_images
from loadbalancer.cli.compose.choices import Choices, ComposeOptions, write_choices
from loadbalancer.cli.compose.connection import SERVICE_LABEL, run_docker
from loadbalancer.cli.compose.description import ContainerChange
from loadbalancer.cli.compose.image import choose_image, ensure_image, has_image
from loadbalancer.cli.compose.model import Model
from loadbalancer.cli.compose.networks import check_networks
from loadbalancer.cli.compose.plan import ImageDefaults, Plan, WebPlan, build_plan
from loadbalancer.cli.compose.project import Container, load_project
from loadbalancer.cli.compose.selection import select_webs
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.deployment import ProjectDeployment
from loadbalancer.cli.project.file import ServiceTable
from loadbalancer.config.service_spec import WEB
from loadbalancer.error_codes import ErrorCode
from loadbalancer.util.printable import make_printable

_UNCHANGED = "nothing was deployed"


class ComposeDeployment:
    """One run of `up`.

    Args:
        names: The web services on the command line.
        workers: The values of `--worker`.
        prebuilt: The load balancer's image, or None to build one.

    Raises:
        ProjectRefusedError: The project or a service cannot be found.
    """

    def __init__(
        self, given: ComposeOptions, names: Sequence[str], workers: Sequence[str], prebuilt: str | None
    ) -> None:
        self._project = load_project(given)
        self._model = self._project.model
        self._webs = select_webs(self._model, self._project.stored.webs, names, workers)
        self._choices = Choices(
            options=self._project.options, webs={**self._project.stored.webs, **self._webs}
        )
        self._deployed = [name for web, its_workers in self._webs.items() for name in (web, *its_workers)]
        self._prebuilt = prebuilt
        self._image = choose_image(prebuilt)
        self._engine_socket = connection.find_engine_socket()

    def print_plan(self) -> None:
        """Print what `run` would do with the images that are there. Nothing is built, pulled or changed."""
        check_networks(self._project)
        plan, service_tables = self._make_plan(self._deployed)
        self._print(plan, service_tables)
        if not has_image(self._image):
            print(
                f"the load balancer's image {self._image} will be {'pulled' if self._prebuilt else 'built'}"
            )

    def run(self) -> None:
        """Deploy the project.

        Raises:
            CommandError: A step has failed. A web service that has served keeps its version.
        """
        self._make_plan(())  # A refusal should not have to wait for the build.
        check_networks(self._project)
        self._prepare_images()
        plan, service_tables = self._make_plan(self._deployed)
        self._print(plan, service_tables)
        if plan.needs:
            self._project.run_model(
                definitions.build_gate_model(plan, self._image),
                *("run", "--rm", "-T", definitions.GATE_SERVICE),
                failure=f"a dependency or a migration has failed, and {_UNCHANGED}; for its output, run: "
                + self._format_command("logs", *plan.before),
            )
        for web, table in zip(plan.webs, service_tables, strict=True):
            self._deploy(plan, web, table)
        if plan.after:
            self._project.run(
                *("up", "--detach", "--no-deps", "--no-build", *plan.after),
                failure="the new version serves, but Compose could not start the other services; see its "
                "message above",
            )

    def _format_command(self, *arguments: str) -> str:
        return shlex.join(["docker", "compose", *self._project.options.to_arguments(), *arguments])

    def _make_plan(self, inspected: Sequence[str]) -> tuple[Plan, list[ServiceTable]]:
        """Return the plan and its validated tables, given the services whose images are to be looked at."""
        images = {}
        for name in inspected:
            if has_image(image := queries.get_image(self._model, name)):
                config = json.loads(run_docker("image", "inspect", "--format={{json .Config}}", "--", image))
                ports, volumes = config.get("ExposedPorts") or (), config.get("Volumes") or ()
                images[name] = ImageDefaults(tuple(ports), tuple(volumes))
        plan = build_plan(self._model, self._webs, self._project.stored.webs, images)
        return plan, [tables.read_table(plan, web, self._project.directory) for web in plan.webs]

    def _print(self, plan: Plan, service_tables: Sequence[ServiceTable]) -> None:
        found = self._project.inspect_services([*self._webs])
        changes = {web.web.service: self._find_change(plan, web, found[web.web.service]) for web in plan.webs}
        options = self._project.options.model_copy(update={"project_name": None})
        title = " ".join(["project", self._project.name, *options.to_arguments()])
        for line in (title, *description.describe_plan(plan, changes)):
            print(make_printable(line), flush=True)
        managed = {name for web, workers in self._choices.webs.items() for name in (web, *workers)}
        warnings = [*description.list_warnings(plan, managed)]
        for warning in (*warnings, *(warning for table in service_tables for warning in table.warnings)):
            print(make_printable(f"warning: {warning}"), file=sys.stderr)

    def _find_change(self, plan: Plan, web: WebPlan, containers: Sequence[Container]) -> ContainerChange:
        own = next(filter(_is_load_balancer, containers), None)
        if own is None:
            return ContainerChange.TAKE_OVER if any(map(_is_running, containers)) else ContainerChange.CREATE
        wanted = self._build_own_model(plan, web)["services"][web.web.service]["labels"]
        is_current = (
            len(containers) == 1
            and own["Config"]["Labels"].get(definitions.DIGEST_LABEL) == wanted[definitions.DIGEST_LABEL]
            and has_image(self._image)
            and own["Image"] == run_docker("image", "inspect", "--format={{.Id}}", "--", self._image)
        )
        return ContainerChange.KEEP if is_current else ContainerChange.RECREATE

    def _build_own_model(self, plan: Plan, web: WebPlan) -> Model:
        return definitions.build_own_model(plan, web, self._image, self._engine_socket)

    def _prepare_images(self) -> None:
        services = self._model["services"]
        build_images(self._project, self._choices.webs, f"the build has failed, and {_UNCHANGED}")
        built = {queries.get_image(self._model, name) for name in services if "build" in services[name]}
        missing = [
            name
            for name in self._deployed
            if (image := queries.get_image(self._model, name)) not in built
            and (services[name].get("pull_policy") == "always" or not has_image(image))
        ]
        if missing:
            self._project.run("pull", *missing, failure=f"an image cannot be pulled, and {_UNCHANGED}")
        ensure_image(self._prebuilt)

    def _deploy(self, plan: Plan, web: WebPlan, table: ServiceTable) -> None:
        name = web.web.service
        tables.set_templates(table, web, self._create_templates(plan, web))
        found = self._project.inspect_services([process.service for process in web.processes])
        change = self._find_change(plan, web, found[name])
        is_new = change in (ContainerChange.CREATE, ContainerChange.TAKE_OVER)
        # Replicas that have lost only their load balancer are adopted instead.
        if (
            is_new
            and removal.has_remains(web.fleet)
            and (found[name] or not removal.list_replicas(web.fleet))
        ):
            removal.destroy_fleet(self._project.name, name, web.fleet, self._image)
        write_choices(self._project.name, self._choices)
        connection.remember_project(self._project.name)
        replaced = _stop_compose_containers(web, found)
        if is_new:
            self._deploy_first_version(plan, web, table, replaced)
            return
        try:
            own = self._start_load_balancer(plan, web, change)
            if change is not ContainerChange.KEEP or not _is_running(found[name][0]):
                self._restart_proxies(plan, update=False)
            self._send(own, table)
        except CommandError:
            # The old version lacks a worker that has just been named, so Compose's container runs again.
            if running := [container["Id"] for container in replaced if _is_running(container)]:
                run_docker("start", *running)
            raise
        _remove(replaced)
        print(f"{name}: {description.describe_address(plan, web, own)}", flush=True)

    def _deploy_first_version(
        self, plan: Plan, web: WebPlan, table: ServiceTable, replaced: Sequence[Container]
    ) -> None:
        name = web.web.service
        _remove(replaced)
        try:
            own = self._start_load_balancer(plan, web, ContainerChange.CREATE)
            self._restart_proxies(plan, update=True)
            if waiting := self._without_dependent_workers(web, table):
                self._send(own, waiting)
            self._send(own, table)
        except CommandError as error:
            raise CommandError(
                f"{error}\n{name} has no version to fall back on; run `loadbalancer up` again after a fix, "
                f"or return to Compose with: {self._format_command('up', '--detach')}",
                code=error.code,
            ) from None
        print(f"{name}: {description.describe_address(plan, web, own)}", flush=True)

    def _create_templates(self, plan: Plan, web: WebPlan) -> dict[str, Container]:
        """Let Compose create a stopped container for the web service and each worker, and inspect them."""
        names = [process.service + definitions.TEMPLATE_SUFFIX for process in web.processes]
        try:
            self._project.run_model(
                definitions.build_template_model(plan, web),
                *("--progress=quiet", "up", "--no-start", "--no-deps", "--force-recreate", *names),
                failure=f"Compose cannot create the containers of {web.web.service}, and {_UNCHANGED}",
            )
        finally:
            found = self._project.remove_services(names)
        if not all(found.values()):
            raise CommandError(
                f"another command has removed the containers that Compose created, and {_UNCHANGED}; run "
                "only one `up` of a project at a time",
                code=ErrorCode.DOCKER_ERROR,
            )
        return {name.removesuffix(definitions.TEMPLATE_SUFFIX): found[name][0] for name in names}

    def _start_load_balancer(self, plan: Plan, web: WebPlan, change: ContainerChange) -> Container:
        """Start the load balancer unless it runs, and return its container."""
        name = web.web.service
        self._project.run_model(
            self._build_own_model(plan, web),
            *("up", "--detach", "--no-deps", name),
            "--no-recreate" if change is ContainerChange.KEEP else "--force-recreate",
            failure=f"Compose cannot start the load balancer as {name}; see its message above",
        )
        own = self._project.inspect_services([name])[name][0]
        connection.wait_until_ready(_get_admin_url(own))
        return own

    def _restart_proxies(self, plan: Plan, *, update: bool) -> None:
        """Restart the running proxies, because nginx resolves a name only when it starts.

        Args:
            update: Whether Compose updates them first. Compose 2.26 recreates a service when it first starts
                it without its dependencies, which would otherwise be a second interruption.
        """
        running = self._find_running(plan.proxies)
        if update and running:
            self._project.run(
                *("up", "--detach", "--no-deps", "--no-build", *dict.fromkeys(running.values())),
                failure="Compose cannot update the proxy; see its message above",
            )
        if unchanged := running.keys() & self._find_running(plan.proxies).keys():
            run_docker("restart", *unchanged)

    def _find_running(self, names: Sequence[str]) -> dict[str, str]:
        """Return the service of each running container of the named services, by container ID."""
        found = self._project.inspect_services(names) if names else {}
        return {container["Id"]: name for name in found for container in filter(_is_running, found[name])}

    def _without_dependent_workers(self, web: WebPlan, table: ServiceTable) -> ServiceTable | None:
        """Return a table in which the workers that depend on the web service do not run yet, or None if there
        are none. On a first start, they may need the tables that the web service creates.
        """
        dependent = [
            worker
            for worker in web.workers
            if web.web.service in queries.collect_dependencies(self._model, [worker.service])
        ]
        waiting = copy.deepcopy(table)
        for worker in dependent:
            waiting.options["process"][worker.name]["replicas"] = 0
        return waiting if dependent else None

    def _send(self, own: Container, table: ServiceTable) -> None:
        with AdminClient(_get_admin_url(own)) as client:
            deployment = ProjectDeployment(self._project.name[:63], [table], [table.name], client)
            deployment.print_plan(builds=True)
            deployment.run()


def _is_load_balancer(container: Container) -> bool:
    return SERVICE_LABEL in container["Config"]["Labels"]


def _is_running(container: Container) -> bool:
    return bool(container["State"]["Running"])


def _get_admin_url(own: Container) -> str:
    return connection.build_container_url(own["Name"].removeprefix("/"))


def _stop_compose_containers(web: WebPlan, found: dict[str, list[Container]]) -> list[Container]:
    """Stop and return Compose's own containers of the web service and the workers. Their anonymous volumes
    pass to the first replicas.
    """
    stopped: list[Container] = []
    for process in web.processes:
        containers = [container for container in found[process.service] if not _is_load_balancer(container)]
        stopped += containers
        kind = WEB if process is web.web else process.name
        fleet = f"{web.fleet}.{web.web.name}"
        if containers and (marker := build_handover_marker(fleet, kind, containers[0])):
            labels = (f"--label={name}={value}" for name, value in marker["Labels"].items())
            run_docker("volume", "create", *labels, marker["Name"])
    if stopped:
        run_docker("stop", *(container["Id"] for container in stopped))
    return stopped


def _remove(containers: Sequence[Container]) -> None:
    if containers:  # With --force, a container that Compose has removed meanwhile is no error.
        run_docker("rm", "--force", *(container["Id"] for container in containers))
