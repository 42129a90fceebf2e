"""Tells a user which environment variables a rollback changes. No I/O.

A rollback restores a version's variables, including a secret that has been rotated since.
"""

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.state.desired import Deployment, DesiredFleet


def describe_restored_variables(desired: DesiredFleet, record: Deployment) -> str | None:
    """Return a note with the names of the variables that a user's running rollback changes. Return None if it
    changes none, or if `record` is another kind of deployment. The note contains no value.
    """
    if record.old is None or not (record.is_manual_rollback and record.is_running):
        return None
    source = record.old if record.is_rolling_forward else record.new
    target = record.new if record.is_rolling_forward else record.old
    before = _collect_variables(desired.get_version(source).spec)
    after = _collect_variables(desired.get_version(target).spec)
    restored = sorted(name for name, value in after.items() if before.get(name) != value)
    removed = sorted(before.keys() - after.keys())
    sentences = []
    if restored:
        sentences.append(f"these variables get their values of version {target} back: {', '.join(restored)}")
    if removed:
        sentences.append(f"these variables are removed: {', '.join(removed)}")
    return "; ".join(sentences) or None


def _collect_variables(spec: ServiceSpec) -> dict[str, str]:
    """Return a version's variables. One that belongs to a process type is named `NAME (TYPE)`."""
    variables = spec.all_variables
    for process in spec.processes:
        own = (process.container_template.env if process.container_template else {}) | dict(process.env)
        variables.update({f"{name} ({process.name})": value for name, value in own.items()})
    return variables
