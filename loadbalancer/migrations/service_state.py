"""Migrates the state of one service: its members, versions, deployments and latest change. No I/O.

Format 2 was written by releases 1.0.2 to 1.14.0, and gained fields all the while. Its step therefore
recognizes the age of a state by what is missing.
"""

from functools import partial

from pydantic_core import from_json, to_json

from loadbalancer.migrations.before_1_3 import Surroundings, add_missing_facts
from loadbalancer.migrations.formats import Json, migrate
from loadbalancer.migrations.route_disguise import reveal_routes
from loadbalancer.migrations.specs import add_template_digests

_OBSOLETE_KEYS = (
    *("good", "since", "told", "asked", "bringing", "deployment"),  # Format 2 repeated those of format 1.
    *("controls", "replica_headers", "incomplete"),
)

_DATA_OPTIONS = ("persist", "disposable", "renamed_from", "shared_volume")

_CAUSES_BEFORE_SERVING = ("preparation_failed", "start_failed", "check_failed", "other_service_failed")


def migrate_service_state(document: Json, surroundings: Surroundings | None = None) -> Json:
    """Return the state of a service in the current format. See `formats.migrate` for the errors.

    Args:
        surroundings: Supplies what releases before 1.3 did not store. Without it, their state lacks those
            facts, so the result may be inspected, but must not be saved.
    """
    return migrate(document, {1: _convert_1_to_2, 2: partial(_convert_2_to_3, surroundings=surroundings)})


def replace_cron_records(text: str, records: Json) -> str:
    """Return an earlier release's stored text with other records of cron runs. Their format is the same."""
    return to_json(from_json(text) | {"cron": records}).decode()


def _convert_1_to_2(state: Json) -> None:
    """Releases up to 1.0.1 stored only the last deployment, and no current version."""
    good, last, members = state.get("good", []), state.get("deployment"), state.get("members")
    numbers = [version.get("number", 1) for version in state.get("versions", ())]
    current = numbers[-1] if numbers else 0
    if members:
        current = members[0]["version"]

    is_manual = False
    if last:
        current = last["new" if last["stage"] == "done" else "old"]
        is_manual = last.get("reason") == "a user asked for it"
        is_running = last["stage"] in ("replacing", "baking", "rolling-back")
        options = state.get("bringing") if is_running else None
        last = {**last, "options": options, "cause": "manual" if is_manual else last.get("cause")}

    # `good` is in the order of first service, so a user has rolled back those that follow the current one.
    rejected = good[good.index(current) + 1 :] if current in good else []
    if last and {last["old"], current} <= {*good}:
        # The deployment started from `old`, so a user had rolled back the versions between the two.
        rejected = good[good.index(last["old"]) + 1 : good.index(current)] + rejected

    served = sorted(good, key=lambda number: number == current)
    state.update(
        current=current,
        last_version=max(numbers, default=0),
        served={str(number): state.get("since", {}).get(str(number)) for number in served},
        rejected=rejected,
        is_rolled_back=is_manual,
        deployments=[last] if last else [],
        applied=state.get("told"),
        applied_replicas=state.get("asked", 0),
    )


def _convert_2_to_3(state: Json, surroundings: Surroundings | None) -> None:
    for key in [key for key, value in state.items() if value is None]:
        del state[key]

    for settings in _list_request_settings(state):
        if "options" in settings:
            settings["options"] = reveal_routes(settings["options"])

    for stored in _list_version_settings(state):
        if stored.pop("is_partial", False):
            stored["is_inherited"] = True

    if surroundings is not None:
        add_missing_facts(state, surroundings)

    for version in state.get("versions", ()):
        add_template_digests(version)
    _add_applied_image(state)
    _add_has_served(state)

    if _may_have_run_unknown_code(state):
        state["has_run_application"] = True

    for key in _OBSOLETE_KEYS:
        state.pop(key, None)
    for key in ("controls", "persist"):
        state.get("change", {}).pop(key, None)

    # These notes name the volumes in which a deployment has saved a replica's files.
    for record in state.get("deployments", ()):
        if copies := record.pop("late_copies", None):
            record["note"] = "; ".join(filter(None, [record.get("note"), *copies]))

    _join_configs(state, surroundings)

    # An entry such as `/admin` did not block `/admin.json`.
    if any(settings.get("options", {}).get("private") for settings in _list_request_settings(state)):
        state["has_exact_private"] = True


def _join_configs(state: Json, surroundings: Surroundings | None) -> None:
    """A configuration was stored in two fields, and releases before 1.3 had only the one with its spec."""
    present = state.get("config", surroundings.wanted_config if surroundings else {})
    owners = [(state, "applied"), (state.get("change", {}), "spec")]
    owners += [(record, "options") for record in state.get("deployments", ())]

    for owner, key in owners:
        spec, config = owner.pop(key, None), owner.pop("config", None)
        if spec is None:
            continue

        # A change has omitted that field if it had only defaults.
        if config is None:
            config = {} if key == "spec" else present
        operation = dict(config.get("operation", {}))
        data = {name: operation.pop(name) for name in _DATA_OPTIONS if name in operation}
        owner["config"] = {"data": data, **config, "operation": operation, "spec": spec}


def _may_have_run_unknown_code(state: Json) -> bool:
    """Return whether more may have run than the versions show. Such a service must not admit guests.

    Nothing tells what a dropped version ran, or whether a `deploy` had a pre-deploy command.
    """
    versions = state.get("versions", ())
    return (
        state.get("last_version", 0) > len(versions)
        or any(version.get("number", 1) > 1 and version.get("cause") != "config" for version in versions)
        or "before" in (state.get("config") or {}).get("operation", ())
    )


def _list_version_settings(state: Json) -> list[Json]:
    # A string refers to the equal settings of another version.
    return [stored for stored in state.get("settings", {}).values() if not isinstance(stored, str)]


def _list_request_settings(state: Json) -> list[Json]:
    owners = (state, state.get("change", {}), *state.get("deployments", ()))
    configured = [(owner.get("config") or {}).get("settings") for owner in owners]
    by_version = _list_version_settings(state)
    versioned = [stored.get(key) for stored in by_version for key in ("effective", "original")]
    return [settings for settings in (*configured, *versioned) if settings]


def _add_applied_image(state: Json) -> None:
    """Releases up to 1.5.0 did not store which image a deployment had last brought. Without it, a build that
    a user has rolled back would count as new, and be deployed again.
    """
    served = [
        version
        for version in state.get("versions", ())
        if str(version.get("number", 1)) in state.get("served", ()) and version.get("image_id")
    ]
    images = {
        version.get("number", 1): version.get("image_content_digest") or version["image_id"]
        for version in served
    }
    if not state.get("applied_image") and len({*images.values()}) > 1:
        state["applied_image"] = images[max(images)]


def _add_has_served(state: Json) -> None:
    """Releases up to 1.9.0 did not store whether an unfinished change had been in rotation. Its deployments
    show how far it got.
    """
    change = state.get("change")
    if change is None or change.get("has_served") is not None:
        return

    records = {record["id"]: record for record in state.get("deployments", ())}
    record = records.get(change.get("deployment"))
    while record is not None and (record.get("included_in") or 0) > record["id"]:
        record = records.get(record["included_in"])

    if record is None or change["stage"] == "done":
        change["has_served"] = False
    elif record["stage"] in ("replacing", "baking"):
        # The deployment may be a retry, and the attempt before it counts too.
        attempts = [
            other for other in records.values() if other.get("is_config") and other["id"] < record["id"]
        ]
        has_member = any(member["version"] == record["new"] for member in state.get("members", ()))
        change["has_served"] = has_member or any(map(_has_failed_while_serving, attempts[-1:]))
    else:
        change["has_served"] = _has_failed_while_serving(record)


def _has_failed_while_serving(record: Json) -> bool:
    is_manual = record.get("cause") == "manual" and record["stage"] != "failed"
    if record.get("reason") is None or is_manual or record.get("is_cold_start"):
        return False
    return record.get("cause") not in _CAUSES_BEFORE_SERVING
