"""What the options of a start change in the service that runs. Pure.

A start knows the options that were brought out last. Only what differs from them is a change, which comes out
as a deployment. So options that did not change never undo a deployment by hand, and a change whose deployment
was rolled back for a fault is tried again.
"""

from loadbalancer.service.version import Pairs, ServiceSpec, Version

OPTIONS = {
    "image": "--image",
    "command": "--command",
    "port": "--replica-port",
    "env": "--env",
    "volumes": "--volume",
    "tmpfs": "--tmpfs",
    "read_only": "--read-only",
    "memory": "--memory",
    "cpus": "--cpus",
    "pids_limit": "--pids-limit",
    "user": "--user",
    "labels": "--label",
    "log_options": "--log-opt",
    "networks": "--network",
    "placement": "--placement",
    "secrets": "--swarm-secret",
    "configs": "--swarm-config",
    "heartbeat_path": "--heartbeat-path",
    "heartbeat_host": "--heartbeat-host",
    "heartbeat_status": "--heartbeat-status",
    "heartbeat_grpc": "--heartbeat-grpc",
    "upstream_protocol": "--upstream-protocol",
}
"""The option of each field of a service. `--pull` and `--start-timeout` are no properties of a replica."""

PAIRS = ("env", "labels", "log_options")
"""Fields with names and values, each of which is an option of its own."""


def differing(told: ServiceSpec, now: ServiceSpec) -> list[str]:
    """Name the options that differ between two descriptions of a service."""
    return [option for name, option in OPTIONS.items() if getattr(told, name) != getattr(now, name)]


def between(older: Version, newer: Version) -> list[str]:
    """Name what differs between two versions. Of variables only the names are told."""
    changes = [f"another {option}" for option in differing(older.spec, newer.spec) if option != "--env"]
    if older.image == newer.image and older.image_id != newer.image_id:
        changes.append("another build of the image")
    before, after = dict(older.spec.env), dict(newer.spec.env)
    for name in sorted(before.keys() | after.keys()):
        if before.get(name) != after.get(name):
            how = "added" if name not in before else "changed" if name in after else "removed"
            changes.append(f"variable {name} {how}")
    return changes or ["a restart"]


def apply(told: ServiceSpec, now: ServiceSpec, running: ServiceSpec) -> ServiceSpec:
    """Return the service that runs with the changes of the options.

    Args:
        told: The options of the start before.
        now: The options of this start.
        running: The service as it is.
    """
    changes = {
        name: _merge(getattr(told, name), getattr(now, name), getattr(running, name))
        if name in PAIRS
        else getattr(now, name)
        for name in OPTIONS
        if getattr(told, name) != getattr(now, name)
    }
    return running.model_copy(update={**changes, "pull": now.pull})


def _merge(told: Pairs, now: Pairs, running: Pairs) -> Pairs:
    """Apply the changes of a table to another one."""
    before, after, merged = dict(told), dict(now), dict(running)
    for name in before.keys() - after.keys():
        merged.pop(name, None)
    merged.update({name: value for name, value in after.items() if before.get(name) != value})
    return tuple(merged.items())
