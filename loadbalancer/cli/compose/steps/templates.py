"""Gives a web service's table its container templates: new ones from Compose, or those that it runs."""

from collections.abc import Iterator, Mapping

from loadbalancer.api.plan import PlanNote
from loadbalancer.cli.compose.checks import comparison, discarded_files
from loadbalancer.cli.compose.checks.mounts import list_planned_mounts
from loadbalancer.cli.compose.reading import definitions, tables
from loadbalancer.cli.compose.reading.image import inspect_images
from loadbalancer.cli.compose.reading.observed import ObservedProject
from loadbalancer.cli.compose.reading.plan import Plan, WebPlan
from loadbalancer.cli.compose.reading.project import ComposeProject, RawTemplate
from loadbalancer.cli.compose.steps import replicas
from loadbalancer.cli.project.file import ServiceTable
from loadbalancer.config.container_template import CONTENT_DIGEST_KEY, ContainerTemplate
from loadbalancer.config.image_record import compute_content_digest
from loadbalancer.config.service_spec import WEB, ServiceSpec
from loadbalancer.migrations.compose import lacks_compose_services
from loadbalancer.platform.plan.checks.containers import find_autoscaling_limit

Templates = dict[str, ContainerTemplate]
"""The templates of a web service and of its workers, by their names in Compose."""


def get_current(web: WebPlan, observed: ObservedProject) -> Templates:
    """Return the templates of the current version. The result is empty if there is none."""
    saved = observed.saved.get(web.fleet)
    return _select(web, saved.current_version.spec) if saved and saved.current_version else {}


def get_planned(plan: Plan, web: WebPlan, table: ServiceTable) -> Templates:
    return _select(web, tables.load_spec(plan, web, table))


def _select(web: WebPlan, spec: ServiceSpec) -> Templates:
    found = {}
    for process in web.processes:
        if template := spec.for_process(web.get_process_type(process)).container_template:
            found[process.service] = template
    return found


def add_current(web: WebPlan, table: ServiceTable, observed: ObservedProject) -> None:
    current = get_current(web, observed)
    dumps = {name: template.model_dump(mode="json") for name, template in current.items()}
    tables.set_templates(table, web, dumps)


def add_new(
    project: ComposeProject, plan: Plan, web: WebPlan, table: ServiceTable, observed: ObservedProject
) -> None:
    """Have Compose create the container template of each process, and add them to the table."""
    services = [process.service for process in web.processes]
    names = [service + definitions.TEMPLATE_SUFFIX for service in services]
    templates = project.create_templates(definitions.build_template_model(plan, web), names)
    by_service: dict[str, RawTemplate] = dict(zip(services, map(dict, templates), strict=True))

    current = get_current(web, observed)
    ids = [template["Image"] for template in templates] + [template.image_id for template in current.values()]
    digests = {id: compute_content_digest(image) for id, image in inspect_images(ids).items()}
    for name, template in by_service.items():
        identify_image(template, current.get(name), digests)
    tables.set_templates(table, web, by_service)

    # Making the workers containers of their Compose services takes a new version, which replaces every
    # replica and discards its files. It therefore waits until another change replaces them anyway.
    workers = [current[worker.service] for worker in web.workers if worker.service in current]
    is_pending = lacks_compose_services(template.compose_service for template in workers)
    if is_pending and comparison.keeps_replicas(web, observed, tables.load_spec(plan, web, table)):
        return

    replicas.identify_workers(project, web, by_service)
    tables.set_templates(table, web, by_service)


def identify_image(
    template: RawTemplate, current: ContainerTemplate | None, digests: Mapping[str, str]
) -> None:
    """Add the content digest of its image to a new template. An image that was rebuilt with the same content
    has another ID, so the template takes that of the current version, which may have recorded nothing else.

    Args:
        digests: The content digest of each image that exists, by ID.
    """
    digest = digests.get(template["Image"])
    if digest is None:
        return

    template[CONTENT_DIGEST_KEY] = digest
    if current is not None and digests.get(current.image_id) == digest:
        template["Image"] = current.image_id


def list_discarded_files(
    plan: Plan, web: WebPlan, table: ServiceTable, observed: ObservedProject
) -> Iterator[PlanNote]:
    """Yield the notes about the files of the containers that a new version replaces, or that a change of
    the count may remove.
    """
    if not comparison.replaces_replicas(web, observed, tables.load_spec(plan, web, table)):
        yield from list_scaled_files(plan, web, table, observed)
        return

    abandoned = replicas.list_abandoned_replicas(web, observed)  # These have a note of their own.
    for process in web.processes:
        existing = observed.list_replicas(web.fleet, web.get_process_type(process))
        current = (replica for replica in existing if replica not in abandoned)
        mounts = list_planned_mounts(plan.model, process.service)
        yield from discarded_files.list_notes(process.service, current, web.settings.disposable, mounts)


def list_scaled_files(
    plan: Plan, web: WebPlan, table: ServiceTable, observed: ObservedProject
) -> list[PlanNote]:
    """Return the notes about written files if `table` lowers the count, turns autoscaling on, or lowers
    `min-replicas`.
    """
    saved = observed.saved.get(web.fleet)
    if saved is None:
        return []

    # Autoscaling ignores an edit of `replicas`.
    config = tables.load_config(plan, web, table)
    count = config.operation.max_replicas
    if config.operation.autoscaling_limits is None:
        count = min(count, web.web.count)
    is_lowered = count < len(saved.members)
    limit = None if is_lowered else find_autoscaling_limit(saved.config, config)
    if not (limit or is_lowered):
        return []

    containers = observed.list_replicas(web.fleet, WEB)
    return discarded_files.list_notes(web.web.service, containers, web.settings.disposable, (), limit)
