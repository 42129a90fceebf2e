"""Reads the containers and the networks that earlier releases have created. No I/O.

The labels of a container cannot change, so it keeps its old shape until it is replaced. Two more things stay
unknown for as long as a version lasts, and the backends treat them like any other unknown value: the origin
and the content digest of its image, which releases before 1.2 did not record.
"""

from collections.abc import Iterable, Mapping

from loadbalancer.migrations.formats import Json

_GONE_MARKER = "-gone-"


def infer_spec(image: str, environment: Mapping[str, str]) -> Json:
    """Return the spec of a container without one. Release 0.1.0 set no such label.

    Args:
        image: The name from which the container was created.
    """
    port = environment.get("PORT", "")
    return {"image": image, "port": int(port)} if port.isdigit() else {"image": image}


def is_discarded(name: str, own_names: Iterable[str]) -> bool:
    """Return whether a release before 1.0 has renamed a container because it was dead.

    Args:
        own_names: The names that the container of this replica can have. They may contain the marker too.
    """
    base = max((own for own in own_names if name.startswith(own)), key=len, default="")
    return _GONE_MARKER in name.removeprefix(base)


def name_former_network(fleet: str, service: str) -> str:
    """Return the network that releases up to 1.0.1 created for one named service, or "" for the unnamed one.
    Its replicas stay there until they are replaced.

    Args:
        fleet: The service's fleet name, which ends with its name.
    """
    return f"loadbalancer-{fleet}" if service else ""
