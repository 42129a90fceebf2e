"""Rules for a version whose servers run elsewhere (`--upstream`).

Such a version has one replica for each URL, and an instance is one address of that URL. Heartbeats, ejection,
rollouts and routing therefore work as for any other version.
"""

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.settings import OWN_REPLICA_OPTIONS, VERSION_OPTIONS
from loadbalancer.errors import BadRequestError


def drop_own_replicas(version: ServiceVersion) -> ServiceVersion:
    """Return a version with external servers without what it has inherited from an earlier version's own
    replicas, such as deployed files, variables or the workers of a Procfile.
    """
    names = [trait.field for name, trait in VERSION_OPTIONS.items() if name not in OWN_REPLICA_OPTIONS]
    spec = ServiceSpec(**{name: getattr(version.spec, name) for name in names})
    return version.model_copy(update={"spec": spec}).with_image(None)


def check_own_replicas(version: ServiceVersion | None, command: str) -> None:
    """Raise `BadRequestError` if `version` uses `--upstream`, whose servers run elsewhere.

    Args:
        command: What the user attempted, such as "scaling", for the error message.
    """
    if version is not None and version.spec.upstream:
        raise BadRequestError(
            f"{command} does not apply to this service, because its servers run elsewhere (upstream); to "
            "change them, edit upstream in the configuration and apply it",
            code=ErrorCode.NOT_APPLICABLE,
        )
