"""Carries out the plan that `up` has shown: start the dependencies, deploy, and start the other services.

Nothing here asks a question. It looks at the engine again only where an earlier step may have changed it.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import PREDECESSOR_VARIABLE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import PlanNote
from loadbalancer.backends.docker.containers.config import LABEL_HOSTNAME, get_labels
from loadbalancer.cli.client import containers as connection
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.containers import run_docker
from loadbalancer.cli.compose import description
from loadbalancer.cli.compose.checks import comparison, restarts, upgrades
from loadbalancer.cli.compose.checks.access import list_closed_paths
from loadbalancer.cli.compose.checks.orphans import Orphan
from loadbalancer.cli.compose.description import ContainerChange
from loadbalancer.cli.compose.reading import definitions, tables
from loadbalancer.cli.compose.reading import model as queries
from loadbalancer.cli.compose.reading.choices import Choices, write_choices, write_copy
from loadbalancer.cli.compose.reading.model import Model
from loadbalancer.cli.compose.reading.observed import (
    ObservedProject,
    get_name,
    get_service,
    is_running,
    observe_project,
)
from loadbalancer.cli.compose.reading.plan import Plan, WebPlan
from loadbalancer.cli.compose.reading.project import ComposeProject, Container
from loadbalancer.cli.compose.steps import (
    dependencies,
    fingerprint,
    removal,
    replicas,
    successor,
    templates,
    transaction,
)
from loadbalancer.cli.compose.steps.shared_change import SharedChange
from loadbalancer.cli.compose.steps.shared_ports import PORT_LABEL, SharedPorts
from loadbalancer.cli.compose.steps.transaction import Transaction, UndoRecord
from loadbalancer.cli.errors import CommandError, DetachedError, raise_together
from loadbalancer.cli.follow.verdict import RequiredChecks, judge_result
from loadbalancer.cli.output.consent import Consent
from loadbalancer.cli.output.hints import set_only_service
from loadbalancer.cli.output.messages import print_warning
from loadbalancer.cli.output.steps import print_step_output
from loadbalancer.cli.project.deployment import ProjectDeployment
from loadbalancer.cli.project.file import ServiceTable
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.migrations.releases import saves_earlier_format


@dataclass(repr=False)
class WebChange:
    """What happens to one web service and its workers.

    Args:
        own_model: The project with the load balancer in place of the web service.
        has_templates: Whether the table has its final templates. If not, they follow the dependencies.
        is_announced: Whether the plan has shown what the load balancer will change in the version.
    """

    web: WebPlan
    table: ServiceTable
    container: ContainerChange
    own_model: Model
    has_templates: bool = False
    is_announced: bool = False


@dataclass(frozen=True, repr=False)
class ProjectChange:
    """The result of planning, with the observation on which it rests.

    Args:
        notes: What the user has been told, and has accepted.
        is_unchanged: Whether the files and the containers are as the previous `up` has left them.
    """

    project: ComposeProject
    choices: Choices
    observed: ObservedProject
    plan: Plan
    webs: Sequence[WebChange]
    removed_orphans: Sequence[Orphan]
    notes: Sequence[PlanNote]
    is_unchanged: bool


class Execution:
    """Applies one change, and asks about any cost that its plan could not name."""

    def __init__(self, change: ProjectChange, shared_ports: SharedPorts, consent: Consent) -> None:
        self._change = change
        self._project = change.project
        self._plan = change.plan
        self._observed = change.observed
        self._shared_ports = shared_ports
        self._consent = consent
        self._shared_change = SharedChange(change.project.name)
        self._own_pending: set[str] = set()
        """The names of the load balancers that this `up` has created, until their transactions end."""
        self._deployments: list[ProjectDeployment] = []

    def run(self, on_replaced: Callable[[list[str]], None]) -> None:
        """Raise `CommandError` if a step fails. A web service that has served then keeps its version."""
        change, plan = self._change, self._plan
        if len(change.choices.webs) == 1:
            set_only_service(change.webs[0].table.name)

        # These outlast a failure, or a bare `up` after the fix would deploy with other variables.
        write_choices(self._project.name, change.choices)
        connection.remember_project(self._project.name, self._project.options.model_dump_json())

        # The old version may need an orphan, so it runs until another service needs its port or volume.
        early = [orphan for orphan in change.removed_orphans if orphan.successors - set(plan.after)]
        with self._forgetting_failed_takeovers(), self._removing_orphans(early):
            if self._needs_compose(plan.before):
                dependencies.start_dependencies(self._project, plan)
            self._shared_change.run(map(self._deploying, change.webs))

        with self._removing_orphans([orphan for orphan in change.removed_orphans if orphan not in early]):
            if self._needs_compose(plan.after):
                self._wait_for_webs(plan.after)
                self._project.run(
                    *("up", "--detach", "--no-deps", "--no-build", *plan.after),
                    failure="the new version runs, but Compose could not start the other services, so "
                    "clients may not reach it; see its message above, and then run `up` again",
                    step=("updating the other services", "updated the other services"),
                )

        created: list[Container] = []
        if not change.is_unchanged or restarts.list_triggers(plan):
            after = observe_project(self._project)
            if created := self._list_created(after):
                on_replaced(sorted(set(map(get_service, created))))
                _warn_about_exits(self._project, created)
            self._finish(after)

        # This comes first, because the server would wait for minutes for a proxy that has exited.
        self._judge_result(has_replaced_others=bool(created))
        if plan.proxies:
            for web in plan.webs:
                self._shared_ports.update(web)

    @contextmanager
    def _forgetting_failed_takeovers(self) -> Iterator[None]:
        """Forget each newly named service that is back with Compose because the block has failed.

        A takeover stops the service. If its name was a mistake, every bare `up` would stop it again.
        """
        try:
            yield
        except CommandError:
            named = {
                change.web.web.service
                for change in self._change.webs
                if change.container is ContainerChange.TAKE_OVER
            }
            named -= self._project.stored.webs.keys()
            if named:
                with suppress(CommandError):  # The first error says more.
                    self._forget(named)
            raise

    def _forget(self, named: set[str]) -> None:
        taken_over = {own.web_service for own in connection.list_load_balancers(self._project.name)}
        choices = self._change.choices
        webs = {web: workers for web, workers in choices.webs.items() if web not in named - taken_over}
        write_choices(self._project.name, choices.model_copy(update={"webs": webs}), keeps_options=True)

    def _judge_result(self, *, has_replaced_others: bool) -> None:
        """Judge each web service, now that the proxies and all other services have started."""
        own = {found.web_service: found for found in connection.list_load_balancers(self._project.name)}
        changed = {name for deployment in self._deployments for name in deployment.changed}
        must_serve = not (changed or has_replaced_others)

        errors = []
        for change in self._change.webs:
            names = [change.table.name]
            is_changed = change.table.name in changed

            with AdminClient(own[change.web.web.service].url) as client:
                try:
                    judge_result(
                        client,
                        names if is_changed else (),
                        () if is_changed else names,
                        must_serve=must_serve,
                    )
                except CommandError as error:
                    errors.append(error)

        raise_together(errors)

    def _list_created(self, after: ObservedProject) -> list[Container]:
        known = {container["Id"] for container in self._change.observed.containers}
        return [container for container in after.list_plain() if container["Id"] not in known]

    def _needs_compose(self, services: Sequence[str]) -> bool:
        if not self._change.is_unchanged:
            return bool(services)
        return not all(fingerprint.is_settled(self._plan, self._observed, name) for name in services)

    def _wait_for_webs(self, dependents: Sequence[str]) -> None:
        """Wait for the health checks of the deployed services on which `dependents` depend. A failed check
        does not keep a proxy from starting, because the site would then be down for no gain.
        """
        needs = {
            name: {**need, "required": False}
            for dependent in dependents
            for name, need in self._plan.model["services"][dependent].get("depends_on", {}).items()
            if need["condition"] == "service_healthy" and self._plan.find_process(name)
        }

        def inspect(names: Sequence[str]) -> dict[str, list[Container]]:
            # During a takeover, Compose's stopped container would hide the replicas.
            observed = replace(observe_project(self._project), containers=())
            return {
                name: list(filter(is_running, observed.list_containers(self._plan, name))) for name in names
            }

        dependencies.wait_for(needs, inspect)

    def _finish(self, after: ObservedProject) -> None:
        """Restart the dependents of replaced services, and record what the next `up` compares with."""
        self._restart_dependents(after)

        # The templates are those that were sent, because somebody may have rolled them back by now.
        sent: templates.Templates = {}
        for change in self._change.webs:
            sent |= templates.get_planned(self._plan, change.web, change.table)
        digest = fingerprint.compute(self._plan, after, sent)

        choices = self._change.choices
        closed = {web.original_service: list_closed_paths(web.settings.options) for web in self._plan.webs}
        update = {"fingerprint": digest, "closed_paths": choices.closed_paths | closed}
        write_choices(self._project.name, choices.model_copy(update=update))

    def _removing_orphans(self, removed: Sequence[Orphan]) -> AbstractContextManager[None]:
        running = {container["Id"] for container in filter(is_running, self._observed.containers)}

        def stop_successors() -> None:
            found = self._project.find_running([name for orphan in removed for name in orphan.successors])
            transaction.apply_to_containers("stop", [id for id in found if id not in running])

        return transaction.removing_on_success(
            [container for orphan in removed for container in orphan.containers], stop_successors
        )

    @contextmanager
    def _deploying(self, change: WebChange) -> Iterator[None]:
        """Deploy a web service. If the block fails, it returns to its previous version and load balancer."""
        web, name = change.web, change.web.web.service
        if change.container is not ContainerChange.KEEP or not change.has_templates:
            self._observe_again(web)
        if not change.has_templates:
            self._add_late_templates(change)

        own = self._observed.find_load_balancer(web.fleet)
        plain = [
            container for process in web.processes for container in self._observed.list_plain(process.service)
        ]
        self._prepare_fleet(change)

        is_kept = change.container is ContainerChange.KEEP
        if own is not None and not is_kept and saves_earlier_format(upgrades.get_release(own)):
            # The earlier release could not read a deployment's state, so its container must be gone by then.
            with self._replacing(change, own, ()) as container:
                self._restart_proxies(update=False)
                connection.wait_until_stable(container)
            own = self._project.inspect_services([name])[name][0]
            is_kept = True

        if own is not None and is_kept:
            with transaction.removing_on_success(plain):  # These are workers that have just been named.
                if not is_running(own):
                    own = self._start_load_balancer(change)
                    self._restart_proxies(update=False)
                with self._sending(get_name(own), change):
                    yield
            self._register(web)
        elif own is not None:
            with self._replacing(change, own, plain) as container:
                self._restart_proxies(update=False)
                with self._sending(container, change):
                    yield
        else:
            # As in a project's first `up`, a first version is worth keeping whatever fails after it.
            if plain:
                with (
                    self._replacing(change, None, plain) as container,
                    _showing_output(container, web.web.name),
                ):
                    self._send_first_version(change, container)
            else:
                self._create(change)
                self._register(web)
            yield

        if own is None or change.container is not ContainerChange.KEEP:
            own = self._project.inspect_services([name])[name][0]

        ports = own["NetworkSettings"]["Ports"] or {}
        if not any(ports.values()):  # Otherwise, the URL has been printed.
            print(f"{name}: {description.describe_address(self._plan, web, own)}", flush=True)

    def _observe_again(self, web: WebPlan) -> None:
        """Make sure that the plan still applies, because the migrations may have taken minutes."""
        self._observed = observe_project(self._project)
        planned = self._change.observed.find_load_balancer(web.fleet)
        found = self._observed.find_load_balancer(web.fleet)
        is_replaced = (found and found["Id"]) != (planned and planned["Id"])

        pending = set(map(get_name, self._observed.list_pending()))
        if pending - self._own_pending or is_replaced:
            raise transaction.ConcurrentUpError

    def _add_late_templates(self, change: WebChange) -> None:
        templates.add_new(self._project, self._plan, change.web, change.table, self._observed)

        # A template that refers to a dependency's container changes when that container is replaced. The
        # plan could not foresee this new version, so nobody has agreed to what it discards.
        notes = templates.list_discarded_files(self._plan, change.web, change.table, self._observed)
        self._consent.review((note for note in notes if "cost" in note), "nothing was deployed")

    def _prepare_fleet(self, change: WebChange) -> None:
        """Keep a new load balancer from starting an old version, and pass the anonymous volumes of Compose's
        containers to the replicas.
        """
        web = change.web
        stale = replicas.list_stale_replicas(web, self._observed)
        replicas.hand_over_volumes(web, self._observed, stale or ())
        if stale is not None and removal.has_remains(web.fleet):
            image = change.own_model["services"][web.web.service]["image"]
            with transaction.stopping(stale):
                removal.retire_fleet(self._project.name, web.original_service, web.fleet, image)

            resumes = replicas.may_resume(web, self._observed) and not comparison.replaces_replicas(
                web, self._observed, tables.load_spec(self._plan, web, change.table)
            )
            others = replicas.keep_stale_replicas(web, self._observed, stale, resumes=resumes)
            transaction.remove_containers([container["Id"] for container in others])

    def _create(self, change: WebChange) -> None:
        """Deploy a service that has no container. After a failure, the load balancer stays for its logs."""
        web = change.web
        try:
            own = self._start_load_balancer(change)
            self._send_first_version(change, get_name(own))
        except DetachedError as error:
            command = Command("down", [web.web.service])
            raise DetachedError(f"{error}\nTo remove this first version, run: {command}") from None
        except CommandError as error:
            advice = (
                f"{web.web.service} has no version to fall back on; run `{Command('up')}` again after a fix"
            )
            if not list_closed_paths(web.settings.options):  # Compose would serve it to everybody.
                advice += ", or return to Compose with: " + self._project.format_command("up", "--detach")
            raise CommandError(f"{error}\n{advice}", code=error.code) from None

    @contextmanager
    def _replacing(
        self, change: WebChange, own: Container | None, plain: Sequence[Container]
    ) -> Iterator[str]:
        """Start a new load balancer in place of the previous one or of Compose's containers, and yield its
        name. Those run again if the block fails.
        """
        web = change.web
        replaced = [own, *plain] if own else plain
        model = self._build_own_model(change)
        record = UndoRecord(
            name=queries.get_container_name(model, web.web.service),
            fleet=web.fleet,
            replaced=[container["Id"] for container in replaced],
            running=[container["Id"] for container in filter(is_running, replaced)],
            is_takeover=own is None,
            replicas=[replica["Id"] for replica in self._observed.replicas],
            workers=[
                worker.service
                for worker in web.workers
                if any(map(is_running, self._observed.list_replicas(web.fleet, worker.name)))
            ],
            proxies=list(self._plan.fronts),
            client=transaction.ClientProcess.get_current(),
        )

        replacement = Transaction(self._project, record)
        with replacement:
            labels = {transaction.UNDO_LABEL: record.model_dump_json()}
            variables = (
                {PREDECESSOR_VARIABLE: own["Id"]}
                if own and saves_earlier_format(upgrades.get_release(own))
                else {}
            )
            successor.create_successor(self._project, model, web.web.service, replaced, labels, variables)
            replacement.switch()
            write_copy(replacement.container, self._change.choices)
            self._own_pending.add(replacement.container)
            yield replacement.container
            self._register_successor(web, own)

    def _register(self, web: WebPlan) -> None:
        """Update the server's upstream, unless that is the project's proxy, which starts last."""
        if not self._plan.proxies:
            self._shared_ports.update(web)

    def _register_successor(self, web: WebPlan, previous: Container | None) -> None:
        """Update the server's upstream within a transaction, whose rollback may close the upstream's port."""
        try:
            self._register(web)
        except CommandError as error:
            if previous is None or PORT_LABEL not in get_labels(previous):
                with suppress(CommandError):  # The first error says more.
                    self._shared_ports.remove([web.fleet])
            if previous is None:
                raise
            message = f"{error}\nthe new version keeps serving, at the previous address"
            raise CommandError(message, code=error.code) from None

    def _send_first_version(self, change: WebChange, container: str) -> None:
        self._restart_proxies(update=True)
        print_version_plan(self._project, container, change.table, self._consent)
        with AdminClient(connection.build_container_url(container)) as client:
            if waiting := self._without_dependent_workers(change.web, change.table):
                self._deploy_alone(waiting, client)
                self._wait_for_webs([worker.service for worker in change.web.workers])

            # A first version has no predecessor with which the server could compare its pages. If they fail
            # in a takeover, the container that has served so far must run again.
            is_takeover = change.container is ContainerChange.TAKE_OVER
            self._deploy_alone(
                change.table, client, RequiredChecks.PAGES if is_takeover else RequiredChecks.REPLICAS
            )

    def _start_load_balancer(self, change: WebChange) -> Container:
        """Start a load balancer that is stopped or missing, and return its container."""
        name = change.web.web.service
        self._project.run_model(
            self._build_own_model(change),
            *("up", "--detach", "--no-deps", "--no-recreate", name),
            failure=f"Compose cannot start the load balancer as {name}; see its message above",
            step=("starting the load balancer", "started the load balancer"),
        )
        own = self._project.inspect_services([name])[name][0]
        connection.wait_until_ready(connection.build_container_url(get_name(own)))
        write_copy(get_name(own), self._change.choices)
        return own

    def _restart_dependents(self, after: ObservedProject) -> None:
        plan, before = self._plan, self._change.observed
        for name, dependency in restarts.find_due_restarts(plan, before, after).items():
            containers = [*filter(is_running, after.list_containers(plan, name))]
            found = plan.find_process(name)
            if found and (own := after.find_load_balancer(found[0].fleet)):
                with AdminClient(connection.build_container_url(get_name(own))) as client:
                    for replica in containers:
                        hostname = get_labels(replica)[LABEL_HOSTNAME]
                        client.for_service(found[0].web.name).restart_replica(hostname)
            else:
                run_docker("restart", *(container["Id"] for container in containers))
            print(f"{name}: restarted, because {dependency} has changed", flush=True)

    def _restart_proxies(self, *, update: bool) -> None:
        """Restart the running services in front, because nginx resolves a name only when it starts.

        Args:
            update: Whether Compose updates them first. Compose 2.26 recreates a service when it first starts
                it without its dependencies, which would otherwise be a second interruption.
        """
        running = self._project.find_running(self._plan.fronts)
        proxies = [name for name in dict.fromkeys(running.values()) if name in self._plan.proxies]
        if update and proxies:
            self._project.run(
                *("up", "--detach", "--no-deps", "--no-build", *proxies),
                failure="Compose cannot update the proxy; see its message above",
                step=("updating the proxy", "updated the proxy"),
            )
        if unchanged := running.keys() & self._project.find_running(self._plan.fronts).keys():
            run_docker("restart", *unchanged)

    def _without_dependent_workers(self, web: WebPlan, table: ServiceTable) -> ServiceTable | None:
        """Return a table in which the workers that depend on the web service do not run yet, or None if there
        are none. On a first start, they may need the tables that the web service creates.
        """
        dependent = [
            worker
            for worker in web.workers
            if web.web.service in queries.collect_dependencies(self._plan.model, [worker.service])
        ]
        waiting = copy.deepcopy(table)
        for worker in dependent:
            RawOptions(waiting.raw.process[worker.name]).replicas = 0
        return waiting if dependent and web.fleet not in self._observed.saved else None

    def _build_own_model(self, change: WebChange) -> Model:
        volumes = replicas.find_anonymous_volumes(change.web, self._observed)
        return definitions.attach_volumes(change.own_model, change.web.web.service, volumes)

    @contextmanager
    def _sending(self, container: str, change: WebChange) -> Iterator[None]:
        """Deploy a web service's table. With several, its version becomes final only in the block."""
        table, shared = change.table, self._shared_change
        if not change.is_announced:
            print_version_plan(self._project, container, table, self._consent)

        with AdminClient(connection.build_container_url(container)) as client:
            if len(self._plan.webs) > 1 and change.web.fleet in self._observed.saved:
                deployment = self._make_deployment(table, client)
                with shared.taking_part(table.name, client, deployment.submit, deployment.follow):
                    shared.check()
                    yield
                return

            self._deploy_alone(table, client)
        yield

    def _make_deployment(
        self, table: ServiceTable, client: AdminClient, required: RequiredChecks = RequiredChecks.REPLICAS
    ) -> ProjectDeployment:
        has_others = len(self._plan.webs) > 1
        change = next(change for change in self._change.webs if change.table.name == table.name)

        # For its load balancer, the web service and its workers are one service.
        self._consent.carry_over([process.service for process in change.web.processes], table.name)

        deployment = ProjectDeployment(
            self._project.name[:63],
            [table],
            [table.name],
            client,
            self._consent,
            has_others=has_others,
            required=required,
            is_new_server=change.container is not ContainerChange.KEEP,
        )
        self._deployments.append(deployment)
        return deployment

    def _deploy_alone(
        self, table: ServiceTable, client: AdminClient, required: RequiredChecks = RequiredChecks.REPLICAS
    ) -> None:
        try:
            self._make_deployment(table, client, required).run(suggests_down=False)
        except DetachedError as error:
            raise DetachedError(f"{error}\nTo finish the other steps instead, run `up` again.") from None


def _warn_about_exits(project: ComposeProject, containers: Sequence[Container]) -> None:
    """Name the new containers that have crashed, because Compose reports success once they have started."""
    for container in containers:
        if status := container["State"]["ExitCode"]:
            name = get_service(container)
            command = project.format_command("logs", name)
            print_warning(f"{name} has exited with status {status}; for its output, run: {command}")


def print_version_plan(
    project: ComposeProject, container: str, table: ServiceTable, consent: Consent
) -> list[PlanNote]:
    """Print what the load balancer in `container` would change for a table, and return its notes."""
    with AdminClient(connection.build_container_url(container)) as client:
        deployment = ProjectDeployment(project.name[:63], [table], [table.name], client, consent)
        return deployment.print_plan(builds=True, unchanged=f"{table.name}: needs no new version")


@contextmanager
def _showing_output(container: str, service: str) -> Iterator[None]:
    """Print the end of a service's output if its deployment fails, because `logs` needs the load balancer."""
    try:
        yield
    except CommandError as error:
        if error.code is ErrorCode.DEPLOYMENT_FAILED:
            output = bytearray()
            with suppress(CommandError), AdminClient(connection.build_container_url(container)) as client:
                client.for_service(service).stream_logs({"tail": 30, "follow": "false"}, output.extend)
            print_step_output(output.decode(errors="replace").splitlines())
        raise
