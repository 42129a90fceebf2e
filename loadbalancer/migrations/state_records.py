"""Converts the state that releases before 1.0 saved into format 1. No I/O.

Those releases had no document. They stored a deployment's progress, and the version of a fleet that was
scaled to zero, in *records*: containers that were never started, or Swarm configs. The configured replica
count was a label on each replica. A storage reads the records while it has no document, and removes them with
its first write.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from loadbalancer.migrations.formats import Json

LABEL_RECORD = "loadbalancer.record"
"""The label of a record with a deployment's progress. The value is the fleet name."""
LABEL_SLEEP = "loadbalancer.sleep"
"""The label of a record with the version of a fleet that was scaled to zero. The value is the fleet name."""

RECORD_LABELS = (LABEL_RECORD, LABEL_SLEEP)

_LABEL_REPLICA_COUNT = "loadbalancer.replicas"
_LABEL_ORDER = "loadbalancer.record.order"
_LABEL_PROGRESS = "loadbalancer.record.progress"
_LABEL_OLD_VERSION = "loadbalancer.spec"
_LABEL_NEW_VERSION = "loadbalancer.record.new"

_PROGRESS_KEYS = ("id", "stage", "since", "reason", "batch", "canary", "bake")

_MALFORMED = (AttributeError, LookupError, TypeError, ValueError)
"""A record that cannot be read is ignored, as it was by those releases. The replicas still have versions."""


@dataclass(frozen=True, slots=True)
class StateRecord:
    """The labels and the environment of a record.

    Args:
        environment: The variables of the version that ran before the deployment, or before scaling to zero.
    """

    labels: Mapping[str, str]
    environment: Mapping[str, str] = field(repr=False)


def convert_records(records: Sequence[StateRecord], replica_labels: Mapping[str, str]) -> str:
    """Return the state in a fleet's records as JSON, or "" if there is nothing to convert.

    Args:
        replica_labels: The labels of the newest replica, if they are known.
    """
    replica_count = int(replica_labels.get(_LABEL_REPLICA_COUNT, 0))
    state = _read_sleep(records) or _read_progress(records)
    return json.dumps({**state, "asked": replica_count}) if state or replica_count else ""


def _read_sleep(records: Sequence[StateRecord]) -> Json:
    with suppress(*_MALFORMED):
        record = _find_newest(records, LABEL_SLEEP)
        version = _read_version(record.labels[_LABEL_OLD_VERSION], record.environment)
        return {"members": [], "versions": [version], "good": [version["number"]]}
    return {}


def _read_progress(records: Sequence[StateRecord]) -> Json:
    with suppress(*_MALFORMED):
        record = _find_newest(records, LABEL_RECORD)
        old = _read_version(record.labels[_LABEL_OLD_VERSION], record.environment)
        new = _read_version(record.labels[_LABEL_NEW_VERSION], {})
        progress = json.loads(record.labels[_LABEL_PROGRESS])
        deployment = {key: progress[key] for key in _PROGRESS_KEYS}

        # The record has the values of the variables only for the old version.
        is_env_missing = bool(json.loads(record.labels[_LABEL_NEW_VERSION]).get("spec", {}).get("env"))
        return {
            "versions": [old, new],
            "good": [old["number"]],
            "deployment": {**deployment, "old": old["number"], "new": new["number"]},
            "incomplete": [new["number"]] if is_env_missing else [],
        }
    return {}


def _read_version(label: str, environment: Mapping[str, str]) -> Json:
    """Return the version in a label, which has only the names of its variables."""
    version: Json = {"number": 1, **json.loads(label)}
    spec = version.setdefault("spec", {})
    spec["env"] = [[name, environment[name]] for name in spec.get("env", ()) if name in environment]
    return version


def _find_newest(records: Sequence[StateRecord], label: str) -> StateRecord:
    """Raises `ValueError` if no record has the label."""
    matching = (record for record in records if label in record.labels)
    return max(matching, key=lambda record: int(record.labels.get(_LABEL_ORDER) or 0))
