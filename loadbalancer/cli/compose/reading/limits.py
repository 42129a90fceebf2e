"""Refuses the keys of a Compose file that cannot work with replicas. No I/O."""

import re
from collections.abc import Collection, Iterator

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.compose.reading.model import Model, ProjectRefusedError, Service

_FIXED_ADDRESSES = ("ipv4_address", "ipv6_address", "link_local_ips", "mac_address")

_OWN_VARIABLES = "Compose passes its variables only to its own containers"


def make_refusal(name: str, key: str, problem: str) -> ProjectRefusedError:
    return ProjectRefusedError(f"services.{name}.{key}: {problem}", code=ErrorCode.UNSUPPORTED_BY_BACKEND)


def check_keys(model: Model, managed: Collection[str]) -> None:
    """Raise `ProjectRefusedError` for the first key that a replica would ignore or get wrong.

    Args:
        managed: The web services and the workers.
    """
    for name, service in model["services"].items():
        problems = _list_replica_problems(model, service) if name in managed else ()
        for key, problem in (*problems, *_list_container_references(service, managed)):
            raise make_refusal(name, key, problem)


def _list_replica_problems(model: Model, service: Service) -> Iterator[tuple[str, str]]:
    if service.get("network_mode"):
        yield "network_mode", "a replica needs an address of its own; use `networks` instead"

    fixed = "the replicas cannot share a fixed address; remove it, and use the service's name"
    if service.get("mac_address"):
        yield "mac_address", fixed
    for network, attachment in service.get("networks", {}).items():
        for key in _FIXED_ADDRESSES:
            if (attachment or {}).get(key):
                yield f"networks.{network}.{key}", fixed

    for key in ("post_start", "pre_stop", "pre_start"):
        if service.get(key):
            yield key, "Compose runs this hook only in its own containers; move it into the entry point"
    if service.get("use_api_socket"):
        yield "use_api_socket", "Compose copies credentials only into its own containers; mount the socket"

    if service.get("models"):
        yield "models", f"{_OWN_VARIABLES}; remove this key, and set the model's address in `environment`"
    for other in service.get("depends_on", ()):
        if model["services"][other].get("provider"):
            remedy = "remove that service and this entry, and set them in `environment`"
            yield f"depends_on.{other}", f"{other} is a `provider`, and {_OWN_VARIABLES}; {remedy}"

    for key in ("secrets", "configs"):
        for source in (entry["source"] for entry in service.get(key, ())):
            if model[key][source].keys() & {"environment", "content"}:
                yield key, f"Compose copies {source} only into its own containers; give it a `file` instead"


def _list_container_references(service: Service, managed: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield the keys that need the container of a managed service. They would get the load balancer's."""
    for key in ("network_mode", "ipc", "pid"):
        kind, _, other = (service.get(key) or "").partition(":")
        if kind == "service" and other in managed:
            yield key, f"{other} gets new containers with each version, so none can be shared"
    for other in (entry.partition(":")[0] for entry in service.get("volumes_from", ())):
        if other in managed:
            yield "volumes_from", f"{other} gets new containers with each version; share a named volume"


def check_replica_names(model: Model, prefixes: Collection[str]) -> None:
    """Refuse a name or an alias that a replica has too, because it would then resolve to both."""
    pattern = re.compile(rf"({'|'.join(map(re.escape, prefixes))})-\d+")
    for name, service in model["services"].items():
        attachments = filter(None, service.get("networks", {}).values())
        aliases = (alias for attachment in attachments for alias in attachment.get("aliases", ()))
        for used in (name, service.get("container_name", ""), *aliases):
            if pattern.fullmatch(used):
                raise ProjectRefusedError(
                    f"services.{name}: a replica would be called {used} too; choose another name",
                    code=ErrorCode.HOSTNAME_IN_USE,
                )
