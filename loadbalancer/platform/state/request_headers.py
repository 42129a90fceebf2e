"""Gives the versions that an earlier release has saved their request headers. No I/O.

Releases up to 1.0.2 stored no headers with a version, and sent the configured ones to every server.
"""

from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.state.desired import DesiredFleet


def complete_request_headers(desired: DesiredFleet, active: ServiceSpec) -> DesiredFleet:
    """Return `desired` with the headers that its external servers were getting.

    Args:
        active: The spec of the options that the earlier release last had in effect.
    """
    serving = {member.version for member in desired.members}
    recipients = {*active.upstream}
    for version in desired.versions:
        if version.number in serving:
            recipients.update(version.spec.upstream)

    def complete_spec(spec: ServiceSpec | None) -> ServiceSpec | None:
        if spec is None or not spec.upstream or spec.upstream_headers:
            return spec
        return spec.model_copy(update={"upstream_headers": active.upstream_headers})

    def complete_version(version: ServiceVersion) -> ServiceVersion:
        # The headers of a server that is no longer in use are unknown, and today's are not meant for it.
        if not recipients.issuperset(version.spec.upstream):
            return version
        return version.model_copy(update={"spec": complete_spec(version.spec)})

    # The applied options get the headers too, or they would differ from the configuration and be deployed.
    deployments = tuple(
        record.update(record.since, options=complete_spec(record.options)) for record in desired.deployments
    )
    return desired.model_copy(
        update={
            "versions": tuple(map(complete_version, desired.versions)),
            "applied": complete_spec(desired.applied),
            "deployments": deployments,
        }
    )
