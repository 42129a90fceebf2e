"""Rules for a version whose servers run elsewhere (`--upstream`).

Such a version has one replica for each URL, and an instance is one address of that URL. Heartbeats, ejection,
rollouts and routing therefore work as for any other version.

Replica N stands for the Nth URL, because `weights` names a server by its position. Keys and sticky clients
must stay with a server when its position changes, so they follow a ring number that the version stores.

Hashing the URL would need no stored number, but would move the keys of existing services, and let a client
test guessed addresses against its cookie. If a URL changes its position, the whole list takes effect in one
snapshot, so that the server never leaves the rotation.

The version, rather than the backend, records that its servers are external. A deployment can therefore move a
service to or from them.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, count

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


def assign_ring_numbers(urls: Sequence[str], base: ServiceVersion | None) -> tuple[int, ...]:
    """Return the ring number of each URL in a version that follows `base`.

    A URL of `base` keeps its number. A new URL takes over that of a removed one, so that replacing a server
    moves no other key. Any further URL gets the lowest free number.
    """
    known: dict[str, int] = {}
    if base is not None:
        known = {url: base.get_ring_number(position) for position, url in enumerate(base.spec.upstream, 1)}

    freed = [number for url, number in known.items() if url not in urls]
    unused = (number for number in count(1) if number not in known.values())
    available = chain(freed, unused)
    return tuple(known.get(url) or next(available) for url in urls)


def moves_servers(first: ServiceSpec, second: ServiceSpec) -> bool:
    """Return whether a URL passes to another replica, so that the list must change in one step."""
    # If one list is the beginning of the other, its first URLs repeat in the further replicas. A canary would
    # keep its server, so the bake time would end before anything had changed.
    shorter, longer = sorted((first.upstream, second.upstream), key=len)
    if 0 < len(shorter) < len(longer) and longer[: len(shorter)] == shorter:
        return True

    positions = {url: position for position, url in enumerate(first.upstream)}
    return any(positions.get(url, position) != position for position, url in enumerate(second.upstream))


def list_kept_urls(old: ServiceSpec, new: ServiceSpec) -> set[str]:
    """Return the URLs that both specs list, if their servers get the same requests under both."""

    def describe_access(spec: ServiceSpec) -> tuple[object, ...]:
        return spec.upstream_host, spec.upstream_ca, spec.is_http2, spec.upstream_headers

    return set(old.upstream) & set(new.upstream) if describe_access(old) == describe_access(new) else set()


def describe_moved_weights(
    old: ServiceSpec, new: ServiceSpec, old_weights: Mapping[str, int], new_weights: Mapping[str, int]
) -> str:
    """Return a warning if a server gets another weight only because its position changes, and otherwise an
    empty string. A user who has edited `weights` too is assumed to know.
    """
    if old_weights != new_weights:
        return ""

    by_position = {name.rpartition("-")[2]: weight for name, weight in new_weights.items()}

    def get_weight(spec: ServiceSpec, url: str) -> int:
        return by_position.get(str(spec.upstream.index(url) + 1), 1)

    changes = [
        f"{url} from {get_weight(old, url)} to {get_weight(new, url)}"
        for url in new.upstream
        if url in old.upstream and get_weight(old, url) != get_weight(new, url)
    ]
    if not changes:
        return ""

    return (
        f"`weights` names positions in `upstream`, so this list changes the weight of {', '.join(changes)}; "
        "edit `weights` if you did not intend that"
    )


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
