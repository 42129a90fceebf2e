"""Finds what is unusual about the version that a change deploys or returns to. No I/O."""

from collections.abc import Iterator

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.config.diff import diff, diff_part
from loadbalancer.config.service_spec import ServiceSpec, get_spec
from loadbalancer.platform.deploy.own_data import has_own_data
from loadbalancer.platform.plan import projects
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.facts import Switch
from loadbalancer.platform.state.config_merge import collect_masks


def check_replica_switch(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    """Yield a note if a version replaces running web replicas that have other request settings."""
    desired, planned = edit.observed.desired, edit.version
    if desired is None or planned is None or desired.expected_version is None or not edit.replaces_replicas:
        return

    spec = planned.version.spec
    has_web_replicas = desired.members and spec.has_web and not spec.upstream
    if has_web_replicas and diff_part(
        desired.get_settings(desired.expected_version.number), planned.settings
    ):
        options = edit.entry.options
        running = plan.facts.running.get(edit.name)
        keeps_data = running and any(
            spec.files and replica.data_folder == spec.files for replica in running.replica_set.members()
        )
        is_default = (
            len(desired.members) == 1 and (options.data_paths or keeps_data) and not options.update_order
        )
        effect = "requests wait" if spec.update_order == "stop-first" or is_default else "twice as many run"
        text = (
            "the new replicas need other request settings than the old ones, so all are replaced at once, "
            f"and {effect} meanwhile"
        )
        yield Finding(Kind.SWITCHES_REPLICAS, edit.name, text)


def check_project_edit(_plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    """Yield the notes about how `up` relates to what other commands have done to a service."""
    if (desired := edit.observed.desired) is None:
        return

    if edit.version is not None:
        if number := projects.find_redeployed(desired, edit.spec, edit.observed.image):
            text = f"this deploys again what was rolled back in version {number}"
            yield Finding(Kind.REDEPLOYS_ROLLBACK, edit.name, text)
    elif (
        desired.in_progress is None
        and desired.config
        and diff(desired.config, edit.entry.to_config(edit.spec)).unversioned
    ):
        text = "this change creates no version, so `rollback` will not undo it"
        yield Finding(Kind.NO_VERSION, edit.name, text)

    if edit.previous is not None and not edit.previous.project:
        yield Finding(
            Kind.CHANGES_OWNER, edit.name, "moves from the server's own configuration to this project"
        )

    if kept := projects.list_kept_variables(desired, dict(edit.spec.env)):
        masks = collect_masks(get_spec(desired.expected_version))
        names = ", ".join(masks.get(name, name) for name in kept)
        yield Finding(Kind.KEEPS_VARIABLES, edit.name, f"keeps the variables that deploy has set: {names}")


def check_web_rollback(switch: Switch) -> Iterator[Finding]:
    """Yield the question before a rollback to a version without a web process."""
    replica_set, target = switch.service.replica_set, switch.target
    has_visitors = replica_set.size or replica_set.options.scaling is not None

    if has_visitors and switch.running.spec.has_web and not target.spec.has_web:
        text = f"version {target.number} has no web process, so the rollback removes the web replicas"
        yield Finding(Kind.LOSES_WEB_PROCESS, switch.name, text, cost="web_process")


def check_database_downgrade(switch: Switch) -> Iterator[Finding]:
    """Yield the question before a rollback starts another release of a database on its files.

    A database is taken to be a service that gets no requests, and whose program is not the project's own
    code. An application with a volume of uploads, or a worker, can therefore roll back without a question.
    """
    running, target = switch.running, switch.target
    spec = running.spec
    if spec.has_web or not has_own_data(spec, switch.service.config):
        return

    is_same_image = running.image == target.image and running.has_same_image(target)
    has_other_image = not (is_same_image or spec.code)
    has_other_program = not spec.image and _list_programs(spec) != _list_programs(target.spec)

    if has_other_image or has_other_program:
        text = (
            f"version {running.number} may have upgraded its data, which version {target.number} may then "
            "refuse or damage; make a backup first"
        )
        yield Finding(Kind.DETACHES_DATA, switch.name, text, cost="data")


def _list_programs(spec: ServiceSpec) -> set[str]:
    return {process.command.partition(" ")[0] for process in spec.processes}
