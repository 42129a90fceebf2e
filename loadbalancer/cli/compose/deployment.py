"""The steps of `up` for a Compose project: plan, build, check, start dependencies, deploy, start the rest."""

import copy
import json
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import cached_property

from loadbalancer.api.plan import PlanNote
from loadbalancer.backends.docker.compose_labels import LABEL_PROJECT
from loadbalancer.backends.docker.container_config import LABEL_HOSTNAME, get_labels
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.compose import (
    comparison,
    connection,
    definitions,
    description,
    discarded_files,
    host_ports,
    identity,
    orphans,
    removal,
    replicas,
    restarts,
    selection,
    successor,
    tables,
    transaction,
    upgrades,
)
from loadbalancer.cli.compose import model as queries
from loadbalancer.cli.compose.builds import build_images
from loadbalancer.cli.compose.choices import (
    Choices,
    ComposeOptions,
    list_selected_files,
    read_choices,
    read_local_options,
    write_choices,
    write_copy,
)
from loadbalancer.cli.compose.connection import run_docker
from loadbalancer.cli.compose.description import ContainerChange
from loadbalancer.cli.compose.image import choose_image, ensure_image, has_image
from loadbalancer.cli.compose.model import Model
from loadbalancer.cli.compose.networks import check_networks
from loadbalancer.cli.compose.observed import (
    ObservedProject,
    get_name,
    get_service,
    is_running,
    observe_project,
)
from loadbalancer.cli.compose.plan import ImageDefaults, Plan, WebPlan, build_plan, get_fleet
from loadbalancer.cli.compose.project import Container, load_project
from loadbalancer.cli.compose.shared_ports import PORT_LABEL, SharedPorts
from loadbalancer.cli.compose.transaction import Transaction, UndoRecord
from loadbalancer.cli.errors import CommandError, DetachedError
from loadbalancer.cli.output.hints import format_command
from loadbalancer.cli.output.plan_notes import confirm_notes, print_notes
from loadbalancer.cli.output.steps import print_step_output
from loadbalancer.cli.project.deployment import ProjectDeployment
from loadbalancer.cli.project.file import ServiceTable
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.error_codes import ErrorCode
from loadbalancer.util.printable import make_printable

_UNCHANGED = "nothing was deployed"


class ComposeDeployment:
    """One run of `up`.

    Args:
        names: The web services on the command line.
        workers: The values of `--worker`.
        prebuilt: The load balancer's image. An empty name asks for one that is built from this
            installation, and None keeps the image of an existing load balancer, except in an upgrade.

    Raises:
        ProjectRefusedError: The project or a service cannot be found.
    """

    def __init__(
        self,
        given: ComposeOptions,
        names: Sequence[str],
        workers: Sequence[str],
        prebuilt: str | None,
        *,
        remove_orphans: bool = False,
    ) -> None:
        self._given = given
        self._prebuilt = prebuilt
        self._is_confirmed = False
        self._removes_orphans = remove_orphans or orphans.is_variable_on("COMPOSE_REMOVE_ORPHANS")
        with ThreadPoolExecutor(1) as executor:
            engine_socket = executor.submit(connection.find_engine_socket)  # `docker info` is slow.
            self._project = load_project(given)
            self._model = self._project.model
            self._observed = self._observe()
        identity.check_options(self._project, given, self._observed)
        identity.check_local_options(self._project, given, read_local_options())
        self._stored = self._follow_rename(names)
        self._webs = selection.select_webs(self._model, self._stored.webs, names, workers)
        self._choices = Choices(
            options=self._project.options,
            webs={**self._stored.webs, **self._webs},
            original_names=self._stored.original_names,
            directory=self._project.directory,
            selected_files=list_selected_files(self._project.options),
        )
        selection.check_original_names(self._choices)
        self._deployed = [name for web, its_workers in self._webs.items() for name in (web, *its_workers)]
        self._engine_socket = engine_socket.result()
        self._shared_ports = SharedPorts(self._project.name)

    def print_plan(self) -> None:
        """Print what `run` would do with the images that are there. Nothing is built, pulled or changed."""
        for pending in self._observed.list_pending():
            print(f"{get_service(pending)}: `up` will first finish or undo an interrupted deployment")
        check_networks(self._project)
        plan, service_tables = self._make_plan(self._deployed)
        self._print(plan, service_tables)
        print_notes(self._list_notes(plan, self._find_orphans(plan)))
        if has_image(self._image):
            self._check_ports(plan)
        else:
            print(
                f"the load balancer's image {self._image} will be {'pulled' if self._prebuilt else 'built'}"
            )

    def run(self, *, yes: bool = False, pull: bool = False) -> None:
        """Deploy the project.

        Args:
            yes: Whether to accept a plan that discards, detaches or shares data.
            pull: Whether to pull the images that the engine already has.

        Raises:
            CommandError: A step has failed. A web service that has served keeps its version.
        """
        self._is_confirmed = yes
        with transaction.interrupt_on_signals():
            self._recover()
            self._make_plan(())  # A refusal should not have to wait for the build.
            check_networks(self._project)
            self._prepare_images(pull=pull)
            plan, service_tables = self._make_plan(self._deployed)
            self._print(plan, service_tables)
            found = self._find_orphans(plan)
            notes = [*self._list_notes(plan, found)]
            print_notes(notes)
            self._check_ports(plan)
            confirm_notes(notes, yes=yes)
            self._apply(plan, service_tables, found if self._removes_orphans else [])

    # Planning

    def _observe(self) -> ObservedProject:
        stored = self._project.stored
        services = {*self._model["services"], *map(stored.get_original_name, stored.webs)}
        return observe_project(self._project, {get_fleet(self._project.name, name) for name in services})

    def _follow_rename(self, names: Sequence[str]) -> Choices:
        stored = self._project.stored
        missing = self._project.select_undefined(stored.webs) if stored.applies_to(self._given) else []
        if len(missing) != 1:
            return stored
        existing = {*map(get_service, self._observed.list_plain())}
        return selection.follow_rename(self._model, stored, missing[0], names, existing)

    @cached_property
    def _kept_images(self) -> dict[str, str]:
        """The image of each web service's load balancer that neither an upgrade nor a request replaces."""
        images = {}
        for web in self._webs if self._prebuilt is None else ():
            fleet = get_fleet(self._project.name, self._choices.get_original_name(web))
            own = self._observed.find_load_balancer(fleet)
            if own is not None and not upgrades.is_upgrade(own) and has_image(own["Config"]["Image"]):
                images[web] = own["Config"]["Image"]
        return images

    @cached_property
    def _image(self) -> str:
        """The image of new load balancers, and of the containers that run only for a moment."""
        return next(iter(self._kept_images.values()), None) or choose_image(self._prebuilt)

    def _make_plan(self, inspected: Sequence[str]) -> tuple[Plan, list[ServiceTable]]:
        """Return the plan and its validated tables, given the services whose images are to be looked at."""
        images = {}
        for name in inspected:
            if has_image(image := queries.get_image(self._model, name)):
                config = json.loads(run_docker("image", "inspect", "--format={{json .Config}}", "--", image))
                ports, volumes = config.get("ExposedPorts") or (), config.get("Volumes") or ()
                images[name] = ImageDefaults(tuple(ports), tuple(volumes))
        plan = build_plan(self._model, self._webs, self._stored.webs, images, self._choices.original_names)
        plan = self._shared_ports.adapt(plan)
        plan = comparison.apply_scaling(plan, self._observed)
        return plan, [tables.read_table(plan, web, self._project.directory) for web in plan.webs]

    def _print(self, plan: Plan, service_tables: Sequence[ServiceTable]) -> None:
        changes = {web.web.service: self._find_change(plan, web) for web in plan.webs}
        options = self._project.options.model_copy(update={"project_name": None})
        title = " ".join(["project", self._project.name, *options.to_arguments()])
        for line in (title, *description.describe_plan(plan, changes), *self._shared_ports.describe(plan)):
            print(make_printable(line), flush=True)
        managed = {name for web, workers in self._choices.webs.items() for name in (web, *workers)}
        warnings = [*description.list_warnings(plan, managed)]
        for warning in (*warnings, *(warning for table in service_tables for warning in table.warnings)):
            print(make_printable(f"warning: {warning}"), file=sys.stderr)

    def _list_notes(self, plan: Plan, found: Sequence[orphans.Orphan]) -> Iterator[PlanNote]:
        """Yield the results of comparing the plan with what runs."""
        observed = self._observed
        names = sorted({get_labels(container)[LABEL_PROJECT] for container in observed.other_projects})
        others = {name: read_choices(name) for name in names}
        yield from identity.list_notes(self._project, self._given, observed, others)
        yield from comparison.list_notes(self._project, plan, observed)
        yield from restarts.list_changed_files(self._project, plan, observed)
        for orphan in found:
            yield from orphans.list_notes(orphan, plan, observed, removes=self._removes_orphans)
        for name in self._deployed:
            yield from discarded_files.list_notes(name, observed.list_plain(name))
        for web in plan.webs:
            stale = replicas.list_stale_replicas(web, observed) or ()
            for process in web.processes:
                existing = observed.list_replicas(web.fleet, web.get_process_type(process))
                removed = (replica for replica in existing if replica in stale)
                yield from discarded_files.list_notes(process.service, removed)
        for name in plan.after:
            yield from discarded_files.list_notes(name, observed.list_workers(name))

    def _find_orphans(self, plan: Plan) -> list[orphans.Orphan]:
        names = orphans.list_orphaned_services(self._project, self._observed)
        return [orphans.compare_orphan(name, self._with_own_ports(plan), self._observed) for name in names]

    def _check_ports(self, plan: Plan) -> None:
        services = self._with_own_ports(plan).model["services"]
        host_ports.check_ports({name: services[name] for name in plan.services}, self._observed, self._image)

    def _with_own_ports(self, plan: Plan) -> Plan:
        """Return the plan with the ports that each load balancer publishes, which differ with HTTPS."""
        services = dict(plan.model["services"])
        for web in plan.webs:
            name = web.web.service
            own = self._build_own_model(plan, web)["services"][name]
            services[name] = {**services[name], "ports": own.get("ports", [])}
        return replace(plan, model={**plan.model, "services": services})

    def _find_change(self, plan: Plan, web: WebPlan) -> ContainerChange:
        name = web.web.service
        plain = self._observed.list_plain(name)
        own = self._observed.find_load_balancer(web.fleet)
        if own is None:
            return ContainerChange.TAKE_OVER if any(map(is_running, plain)) else ContainerChange.CREATE
        is_current = (
            upgrades.has_definition(own, self._build_own_model(plan, web)["services"][name])
            and not plain
            and get_service(own) == name
            and (name in self._kept_images or self._has_new_image(own))
        )
        return ContainerChange.KEEP if is_current else ContainerChange.RECREATE

    def _has_new_image(self, own: Container) -> bool:
        inspect = ("image", "inspect", "--format={{.Id}}", "--", self._image)
        return has_image(self._image) and own["Image"] == run_docker(*inspect)

    def _build_own_model(self, plan: Plan, web: WebPlan, volumes: dict[str, str] | None = None) -> Model:
        name = web.web.service
        image = self._kept_images.get(name, self._image)
        model = definitions.build_own_model(plan, web, image, self._engine_socket, volumes)
        model["services"][name]["labels"] |= upgrades.build_labels(plan.model, name)
        return model

    # Changing

    def _recover(self) -> None:
        for pending in self._observed.list_pending():
            if not self._is_confirmed:
                transaction.check_abandoned(pending)
            outcome = "completed" if Transaction.recover(self._project, self._observed, pending) else "undone"
            print(f"{get_service(pending)}: an earlier `up` did not end, and is now {outcome}", flush=True)
            self._observed = self._observe()

    def _prepare_images(self, *, pull: bool) -> None:
        services = self._model["services"]
        webs = [*map(self._choices.get_original_name, self._choices.webs)]
        build_images(self._project, webs, f"the build has failed, and {_UNCHANGED}")
        built = {queries.get_image(self._model, name) for name in services if "build" in services[name]}
        missing = [
            name
            for name in (services if pull else self._deployed)
            if (image := queries.get_image(self._model, name)) not in built
            and (pull or services[name].get("pull_policy") == "always" or not has_image(image))
        ]
        if missing:
            # `compose pull` skips an image that is there if its service has the policy `missing`.
            policy = ["--policy=always"] if pull else []
            self._project.run(
                "pull",
                *policy,
                *missing,
                failure=f"an image cannot be pulled, and {_UNCHANGED}",
                step=("pulling the images", "pulled the images"),
            )
        if not self._kept_images:
            ensure_image(self._prebuilt)

    def _apply(
        self, plan: Plan, service_tables: Sequence[ServiceTable], removed: Sequence[orphans.Orphan]
    ) -> None:
        before = self._observed
        # These outlast a failure, or a bare `up` after the fix would deploy with other variables.
        write_choices(self._project.name, self._choices)
        connection.remember_project(self._project.name, self._project.options.model_dump_json())
        # The old version may need an orphan, so it runs until another service needs its port or volume.
        early = [orphan for orphan in removed if orphan.successors - {*plan.after}]
        with self._removing_orphans(early):
            if plan.needs:
                self._project.run_model(
                    definitions.build_gate_model(plan, self._image),
                    *("run", "--rm", "-T", definitions.GATE_SERVICE),
                    failure=f"a dependency or a migration has failed, and {_UNCHANGED}; for its output, run: "
                    + self._project.format_command("logs", *plan.before),
                    step=("updating the dependencies", "updated the dependencies"),
                )
            for web, table in zip(plan.webs, service_tables, strict=True):
                with self._reporting_kept_counts(web):
                    self._deploy(plan, web, table)
        with self._removing_orphans([orphan for orphan in removed if orphan not in early]):
            if plan.after:
                self._project.run(
                    *("up", "--detach", "--no-deps", "--no-build", *plan.after),
                    failure="the new version runs, but Compose could not start the other services, so "
                    "clients may not reach it; see its message above, and then run `up` again",
                    step=("updating the other services", "updated the other services"),
                )
        if restarts.list_triggers(plan):
            self._restart_dependents(plan, before)
        if plan.proxies:
            for web in plan.webs:
                self._shared_ports.update(web)

    def _removing_orphans(self, removed: Sequence[orphans.Orphan]) -> AbstractContextManager[None]:
        running = {container["Id"] for container in filter(is_running, self._observed.containers)}

        def stop_successors() -> None:
            found = self._project.find_running([name for orphan in removed for name in orphan.successors])
            transaction.apply_to_containers("stop", [id for id in found if id not in running])

        return transaction.removing_on_success(
            [container for orphan in removed for container in orphan.containers], stop_successors
        )

    @contextmanager
    def _reporting_kept_counts(self, web: WebPlan) -> Iterator[None]:
        """Name the workers that a failed deployment has scaled. `ProjectDeployment` names the other edits."""
        before = self._observed
        try:
            yield
        except CommandError as error:
            if error.code is ErrorCode.DEPLOYMENT_FAILED and web.workers:
                with suppress(CommandError):  # The first error says more.
                    print_notes(comparison.list_scaled_workers(web, before, self._observe()))
            raise

    def _deploy(self, plan: Plan, web: WebPlan, table: ServiceTable) -> None:
        name = web.web.service
        self._add_templates(plan, web, table)
        self._confirm_discarded_files(web, tables.load_spec(plan, web, table))
        if self._find_change(plan, web) is not ContainerChange.KEEP:
            self._observed = self._observe()  # The build and the migrations may have taken minutes.
            if self._observed.list_pending():
                raise transaction.ConcurrentUpError
        own = self._observed.find_load_balancer(web.fleet)
        plain = [
            container for process in web.processes for container in self._observed.list_plain(process.service)
        ]
        self._prepare_fleet(web)
        if own is not None and self._find_change(plan, web) is ContainerChange.KEEP:
            with transaction.removing_on_success(plain):  # These are workers that have just been named.
                if not is_running(own):
                    own = self._start_load_balancer(plan, web)
                    self._restart_proxies(plan, update=False)
                elif own["State"].get("Health", {}).get("Status") != "healthy":  # It may have just started.
                    connection.wait_until_ready(connection.build_container_url(get_name(own)))
                self._send(get_name(own), table)
            self._register(plan, web)
        elif own is not None or plain:
            self._replace(plan, web, table, own, plain)
            own = self._project.inspect_services([name])[name][0]
        else:
            own = self._create(plan, web, table)
            self._register(plan, web)
        if not any(own["NetworkSettings"]["Ports"].values()):  # Otherwise, the URL has been printed.
            print(f"{name}: {description.describe_address(plan, web, own)}", flush=True)

    def _confirm_discarded_files(self, web: WebPlan, spec: ServiceSpec) -> None:
        """Report the files of the containers that plain Compose would keep, but a new version replaces.

        This comes after the plan, because only the templates tell exactly which services are unchanged.
        """
        unchanged = comparison.list_unchanged_processes_to_replace(web, self._observed, spec)
        if not unchanged:
            return
        observed = self._observe()
        stale = replicas.list_stale_replicas(web, observed) or ()  # The plan has covered these.
        notes: list[PlanNote] = []
        for process in unchanged:
            existing = observed.list_replicas(web.fleet, web.get_process_type(process))
            current = (replica for replica in existing if replica not in stale)
            notes += discarded_files.list_notes(process.service, current)
        print_notes(notes)
        confirm_notes(notes, yes=self._is_confirmed, outcome=_UNCHANGED)

    def _prepare_fleet(self, web: WebPlan) -> None:
        """Keep a new load balancer from starting an old version, and pass the anonymous volumes of Compose's
        containers to the replicas.
        """
        stale = replicas.list_stale_replicas(web, self._observed)
        replicas.hand_over_volumes(web, self._observed, stale or ())
        if stale is not None and removal.has_remains(web.fleet):
            with transaction.removing_on_success(stale):
                removal.retire_fleet(self._project.name, web.original_service, web.fleet, self._image)

    def _create(self, plan: Plan, web: WebPlan, table: ServiceTable) -> Container:
        """Deploy a service that has no container. After a failure, the load balancer stays for its logs."""
        try:
            own = self._start_load_balancer(plan, web)
            self._send_first_version(plan, web, table, get_name(own))
        except DetachedError as error:
            command = format_command("down", web.web.service)
            raise DetachedError(f"{error}\nTo remove this first version, run: {command}") from None
        except CommandError as error:
            raise CommandError(
                f"{error}\n{web.web.service} has no version to fall back on; run `loadbalancer up` again "
                "after a fix, or return to Compose with: " + self._project.format_command("up", "--detach"),
                code=error.code,
            ) from None
        return own

    def _replace(
        self, plan: Plan, web: WebPlan, table: ServiceTable, own: Container | None, plain: Sequence[Container]
    ) -> None:
        """Deploy with a new load balancer, in place of the previous one or of Compose's containers."""
        replaced = [own, *plain] if own else plain
        model = self._build_own_model(plan, web, replicas.find_anonymous_volumes(web, self._observed))
        record = UndoRecord(
            name=successor.get_final_name(model, web.web.service),
            fleet=web.fleet,
            replaced=[container["Id"] for container in replaced],
            running=[container["Id"] for container in filter(is_running, replaced)],
            is_takeover=own is None,
            replicas=[replica["Id"] for replica in self._observed.list_replicas(web.fleet)],
            workers=[
                worker.service
                for worker in web.workers
                if any(map(is_running, self._observed.list_replicas(web.fleet, worker.name)))
            ],
            proxies=[*plan.proxies],
            client=transaction.ClientProcess.get_current(),
        )
        change = Transaction(self._project, record)
        with change:
            labels = {transaction.UNDO_LABEL: record.model_dump_json()}
            successor.create_successor(self._project, model, web.web.service, replaced, labels)
            change.switch()
            write_copy(change.container, self._choices)
            if own is None:
                with _showing_output(change.container, table.name):
                    self._send_first_version(plan, web, table, change.container)
            else:
                self._restart_proxies(plan, update=False)
                self._send(change.container, table)
            self._register_successor(plan, web, own)

    def _register(self, plan: Plan, web: WebPlan) -> None:
        """Update the server's upstream, unless that is the project's proxy, which starts last."""
        if not plan.proxies:
            self._shared_ports.update(web)

    def _register_successor(self, plan: Plan, web: WebPlan, previous: Container | None) -> None:
        """Update the server's upstream within a transaction, whose rollback may close the upstream's port."""
        try:
            self._register(plan, web)
        except CommandError as error:
            if previous is None or PORT_LABEL not in get_labels(previous):
                with suppress(CommandError):  # The first error says more.
                    self._shared_ports.remove([web.fleet])
            if previous is None:
                raise
            message = f"{error}\nthe version above keeps serving, at the previous address"
            raise CommandError(message, code=error.code) from None

    def _send_first_version(self, plan: Plan, web: WebPlan, table: ServiceTable, container: str) -> None:
        self._restart_proxies(plan, update=True)
        if waiting := self._without_dependent_workers(web, table):
            self._send(container, waiting)
        self._send(container, table)

    def _add_templates(self, plan: Plan, web: WebPlan, table: ServiceTable) -> None:
        """Have Compose create the container template of each process, and add them to the table."""
        services = [process.service for process in web.processes]
        names = [service + definitions.TEMPLATE_SUFFIX for service in services]
        templates = self._project.create_templates(definitions.build_template_model(plan, web), names)
        by_service = dict(zip(services, templates, strict=True))
        tables.set_templates(table, web, by_service)

        # The workers that release 1.1.0 has deployed are not containers of their Compose services. Changing
        # that takes a new version, which replaces every replica and discards its files. It therefore waits
        # until the user changes something that replaces them anyway.
        if web.workers and comparison.keeps_replicas(web, self._observed, tables.load_spec(plan, web, table)):
            return

        replicas.identify_workers(self._project, web, by_service)
        tables.set_templates(table, web, by_service)

    def _start_load_balancer(self, plan: Plan, web: WebPlan) -> Container:
        """Start a load balancer that is stopped or missing, and return its container."""
        name = web.web.service
        self._project.run_model(
            self._build_own_model(plan, web, replicas.find_anonymous_volumes(web, self._observed)),
            *("up", "--detach", "--no-deps", "--no-recreate", name),
            failure=f"Compose cannot start the load balancer as {name}; see its message above",
            step=("starting the load balancer", "started the load balancer"),
        )
        own = self._project.inspect_services([name])[name][0]
        connection.wait_until_ready(connection.build_container_url(get_name(own)))
        write_copy(get_name(own), self._choices)
        return own

    def _restart_dependents(self, plan: Plan, before: ObservedProject) -> None:
        after = self._observe()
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

    def _restart_proxies(self, plan: Plan, *, update: bool) -> None:
        """Restart the running proxies, because nginx resolves a name only when it starts.

        Args:
            update: Whether Compose updates them first. Compose 2.26 recreates a service when it first starts
                it without its dependencies, which would otherwise be a second interruption.
        """
        running = self._project.find_running(plan.proxies)
        if update and running:
            self._project.run(
                *("up", "--detach", "--no-deps", "--no-build", *dict.fromkeys(running.values())),
                failure="Compose cannot update the proxy; see its message above",
                step=("updating the proxy", "updated the proxy"),
            )
        if unchanged := running.keys() & self._project.find_running(plan.proxies).keys():
            run_docker("restart", *unchanged)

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
        return waiting if dependent and web.fleet not in self._observed.saved else None

    def _send(self, container: str, table: ServiceTable) -> None:
        with AdminClient(connection.build_container_url(container)) as client:
            deployment = ProjectDeployment(self._project.name[:63], [table], [table.name], client)
            deployment.print_plan(builds=True, unchanged=f"{table.name}: needs no new version")
            try:
                deployment.run(suggests_down=False)
            except DetachedError as error:
                raise DetachedError(f"{error}\nTo finish the other steps instead, run `up` again.") from None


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
