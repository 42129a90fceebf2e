"""Migrates the state of one service: its members, versions, deployments and latest change. No I/O."""

from loadbalancer.migrations.formats import Json, migrate


def migrate_service_state(document: Json) -> Json:
    """Return the state of a service in the current format. See `formats.migrate` for the errors."""
    return migrate(document, {1: _convert_1_to_2, 2: _convert_2_to_3})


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
    if last and last["stage"] == "done" and {last["old"], current} <= {*good}:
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


def _convert_2_to_3(state: Json) -> None:
    """Releases up to 1.14.0 also wrote the keys of format 1."""
    for key in ("good", "since", "told", "asked", "bringing", "deployment"):
        state.pop(key, None)
