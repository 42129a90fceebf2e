"""Converts a fleet's saved state, as JSON values, from and to the format of earlier releases. No I/O.

Releases up to 1.0.1 stored the keys `good`, `since`, `told`, `bringing`, `asked` and `deployment`.
Those keys are still written, because such a release may take over as a standby or after a downgrade. When it
saves the state, it drops the keys that it does not know, including `format`. This release then upgrades the
state again. Release 1.2.0 likewise gets the keys in which it expects the access controls.
"""

from typing import Any

from loadbalancer.config.access_controls import add_dropped_access, select_access
from loadbalancer.migrations.formats import FORMAT

Json = dict[str, Any]

REQUIRED_KEYS = ("members", "replica_headers")
"""The lists that are written even if they are empty, because their absence marks an earlier format."""

LEGACY_MANUAL_REASON = "a user asked for it"
"""Earlier releases store no cause, and recognize a manual rollback by this reason. Never reword it."""

_LEGACY_DEFAULTS = {"reason": None, "batch": 1, "canary": 10, "bake": 10.0}
"""Default values for the keys that earlier releases require in a deployment record."""

_RUNNING_STAGES = ("replacing", "baking", "rolling-back")


def add_earlier_format(state: Json) -> Json:
    """Return the saved state with the old-format keys added, so that an earlier release that reads it finds
    the same current version.
    """
    served, records, current = state.get("served", {}), state.get("deployments", []), state.get("current", 0)
    rejected = state.get("rejected", ())
    earlier = {
        "good": sorted(map(int, served), key=lambda number: (number in rejected, number == current)),
        "since": {number: since for number, since in served.items() if since},
        "told": state.get("applied"),
        "asked": state.get("applied_replicas", 0),
    }

    if records:
        last = next((record for record in records if record["stage"] in _RUNNING_STAGES), records[-1])
        last = {**_LEGACY_DEFAULTS, **last, "old": last["old"] or last["new"]}

        if last["stage"] == "preparing":
            last.update(stage="rolled-back", reason="the load balancer stopped during the preparation")
        elif last.get("cause") == "manual" and last["stage"] != "failed":
            last["reason"] = LEGACY_MANUAL_REASON
        if last["stage"] in ("rolled-back", "failed"):
            last["old"] = current or last["old"]

        options = last.pop("options", None)
        earlier.update(deployment=last, bringing=options if last["stage"] in _RUNNING_STAGES else None)

    earlier |= _write_access_controls(state)
    return {"format": FORMAT, **{key: [] for key in REQUIRED_KEYS}, **state, **earlier}


def _write_access_controls(state: Json) -> Json:
    """Return the keys from which release 1.2.0 learns the access controls that each version needs."""
    if not state.get("config"):
        return {}

    applied = _get_access(state["config"].get("settings", {}))
    stored = state.get("settings", {})
    by_version = {}
    for number, value in stored.items():
        settings = stored[value] if isinstance(value, str) else value
        controls = _get_access(settings.get("effective", {}))
        if settings.get("is_partial"):
            controls = add_dropped_access(applied, controls)
        if controls != applied:
            by_version[number] = controls

    keys: Json = {"controls": {"applied": applied, "by_version": by_version}}
    if (change := state.get("change")) is not None:
        keys["change"] = {**change, "controls": _get_access(change.get("config", {}).get("settings", {}))}
    return keys


def _get_access(settings: Json) -> Json:
    return select_access(settings.get("options", {}))
