"""Gives the migrations what they need to know about a service's configuration and instances. No I/O."""

from collections.abc import Collection, Sequence
from datetime import datetime

from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.state.adoption import find_surviving_instance
from loadbalancer.migrations.before_1_3 import Surroundings
from loadbalancer.migrations.formats import Json
from loadbalancer.migrations.specs import select_missing_settings
from loadbalancer.platform.state.reconfiguration import ServiceChangeRequest


def describe_surroundings(
    active: ServiceChangeRequest,
    wanted: ServiceChangeRequest,
    replicas: int,
    now: datetime,
    found: Sequence[Instance] = (),
    serving: Collection[str] = (),
) -> Surroundings:
    """Return the surroundings of a service that is about to open.

    Args:
        active: The configuration that was last in effect.
        replicas: Its replica count.
        found: The instances that the previous load balancer process left behind.
        serving: The addresses that it had in rotation.
    """
    instances = []
    for instance in found:
        if not (identity := instance.identity).is_worker:
            survivor = find_surviving_instance(identity, found, serving) or instance
            version = survivor.version.model_dump(mode="json", exclude_unset=True)
            instances.append({"hostname": identity.hostname, "number": identity.number, "version": version})

    return Surroundings(
        spec=_dump_spec(active.spec),
        config=_dump_config(active.config),
        replicas=replicas,
        wanted_spec=_dump_spec(wanted.spec),
        wanted_config=_dump_config(wanted.config),
        fingerprint=wanted.fingerprint,
        now=now.isoformat(),
        instances=instances,
    )


def complete_labelled_version(version: ServiceVersion, source: ServiceSpec) -> ServiceVersion:
    """Return the version in an instance's label, with the settings that it lacks taken from `source`. A label
    cannot be rewritten, so it is migrated whenever it is read.
    """
    labelled = version.spec.model_dump(mode="json", exclude_unset=True)
    missing = select_missing_settings(labelled, _dump_spec(source))
    return version.model_copy(update={"spec": version.spec.model_copy(update=missing)})


def _dump_config(config: ServiceConfig) -> Json:
    return config.model_dump(mode="json", exclude={"spec"}, exclude_defaults=True)


def _dump_spec(spec: ServiceSpec) -> Json:
    return spec.model_dump(mode="json", exclude_defaults=True) | {"start_timeout": spec.start_timeout}
