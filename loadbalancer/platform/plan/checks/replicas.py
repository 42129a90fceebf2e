"""Finds the files and the work that are lost with a replaced replica, or that an added one lacks. No I/O."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.config.services import runs_only_sample_code
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.checks.containers import InspectedContainers, check_containers
from loadbalancer.platform.plan.facts import Switch

_DEPLOY_FIRST = "deploy such an edit first, because this change reads no configuration file"
_SPLIT = "that the visitors of another replica would not see"


def check_written_files(plan: ChangePlan) -> Iterator[Finding]:
    for inspected in plan.facts.containers:
        yield from _adapt_findings(plan, inspected, check_containers(*inspected))

    for inspected in plan.facts.multiplied:
        # Nothing is deleted, so a container that is too busy to be read must not keep a site from growing.
        readable = [replace(container, problem="") for container in inspected.containers]
        findings = check_containers(inspected.service, readable, inspected.settings, _SPLIT)
        for finding in _adapt_findings(plan, inspected, findings):
            yield replace(finding, kind=Kind.SPLITS_DATA)


def _adapt_findings(
    plan: ChangePlan, inspected: InspectedContainers, findings: Iterable[Finding]
) -> Iterator[Finding]:
    # A sample's files are of no value, and a guest may replace its containers.
    service = plan.before.get(inspected.service or DEFAULT_SERVICE)
    is_sample = service is not None and service.spec is not None and runs_only_sample_code(service.spec)

    for finding in findings:
        if finding.cost and not plan.request.trigger.reads_file:
            finding = replace(finding, remedies=[*finding.remedies, _DEPLOY_FIRST])
        yield replace(finding, cost=None) if is_sample else finding


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    if edit.replaces_replicas and (service := plan.facts.running.get(edit.name)):
        yield from _check_interrupted_work(edit.name, service.replica_set)


def check_switch(switch: Switch) -> Iterator[Finding]:
    if switch.replaces_replicas:
        yield from _check_interrupted_work(switch.name, switch.service.replica_set)


def _check_interrupted_work(name: str, replica_set: ReplicaSet) -> Iterator[Finding]:
    """Yield a note for each instance whose wait in a memory restart a deployment would cut short."""
    for instance in replica_set.list_instances():
        if (restart := instance.unattended_stop) is None or restart.cut_short.done():
            continue

        if restart.stop_timeout or (instance.has_pending_requests and not restart.causes_downtime):
            option = "stop-timeout" if instance.identity.is_worker else "drain-timeout"
            text = (
                f"{instance.identity.hostname} is finishing its work for a memory restart; "
                f"this deployment cuts that wait to {option}"
            )
            if instance.identity.is_worker:
                text += ", unless the new version fails to start"
            yield Finding(Kind.NOTICE, name, text)
