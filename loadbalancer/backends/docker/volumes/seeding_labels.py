"""The labels of seeded volumes and of their markers, which are the only record of a copy.

Unlike an entry in the saved state, a label is created and deleted with its volume, and leaves the versions
immutable. Nothing records which inner mounts a widened volume has replaced, so a rollback across that change
is refused. Deploying the earlier code has the same effect.
"""

LABEL_SEEDED_FLEET = "loadbalancer.seeded.fleet"
"""The label of a volume that has started with the files of this fleet's replicas, and of a marker."""
LABEL_SEEDED_TARGET = "loadbalancer.seeded.target"
LABEL_SEEDED_TIME = "loadbalancer.seeded.time"
LABEL_SEEDED_EMPTY = "loadbalancer.seeded.empty"
"""The label of such a volume if the replicas had no files for it."""

LABEL_MARKER = "loadbalancer.seeded.marker"
"""The label of every volume that a copy creates. Its value is the name of that copy's marker."""

LABEL_UNFINISHED = "loadbalancer.seeded.unfinished"
"""The label of a marker. It lists the volumes that are being filled."""
LABEL_TARGETS = "loadbalancer.seeded.targets"
"""The label of a marker with a JSON object that maps those volumes to their mount points."""
LABEL_CONTAINERS = "loadbalancer.seeded.containers"
"""The label of a marker with a JSON object that says of each replica's container whether it was running."""


def build_labels(fleet: str, target: str, time: float, *, is_empty: bool = False) -> dict[str, str]:
    """Return the labels of a volume that a fleet has seeded at the Unix time `time`."""
    labels = {LABEL_SEEDED_FLEET: fleet, LABEL_SEEDED_TARGET: target, LABEL_SEEDED_TIME: str(time)}
    return labels | {LABEL_SEEDED_EMPTY: "true"} if is_empty else labels
