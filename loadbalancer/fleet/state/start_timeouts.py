"""Carries `start-timeout` from one version to another. No I/O.

A version stores its start timeouts, so that a deployment runs with the new ones, and a failed deployment
leaves the old ones. But how long a start takes also depends on the machine and on the amount of data. A
rollback therefore keeps the newest timeouts. With its old ones, a version that has become slow to start could
never return.
"""

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion


def copy_start_timeouts(version: ServiceVersion, source: ServiceSpec) -> ServiceVersion:
    """Return `version` with the start timeouts of `source`. Process types that it lacks keep theirs."""
    processes = []
    for process in version.spec.processes:
        if (other := source.get_process(process.name)) is not None:
            process = process.model_copy(update={"start_timeout": other.start_timeout})
        processes.append(process)

    timeouts = {"start_timeout": source.start_timeout, "processes": tuple(processes)}
    return version.model_copy(update={"spec": version.spec.model_copy(update=timeouts)})
