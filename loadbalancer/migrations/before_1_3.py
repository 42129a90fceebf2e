"""Adds to a service's state what releases before 1.3 did not store. No I/O.

Those releases took such facts from their configuration and their running replicas, so the migration does too.
This is a part of the step from format 2 to format 3.
"""

import copy
from dataclasses import dataclass, field

from loadbalancer.migrations import request_settings
from loadbalancer.migrations.formats import Json
from loadbalancer.migrations.specs import diff_specs, select_missing_settings


@dataclass(frozen=True, slots=True, kw_only=True)
class Surroundings:
    """What is known about a service besides its saved state. The values have the shape of format 3, and omit
    their defaults. Only `start_timeout` is always there.

    Args:
        spec: The spec of the configuration that was last in effect.
        config: The rest of that configuration.
        replicas: Its replica count.
        wanted_spec: The spec that the configuration asks for now.
        wanted_config: The rest of what it asks for.
        fingerprint: Identifies the wanted configuration.
        now: The time, in ISO 8601.
        instances: The `hostname`, `number` and `version` of each web replica that still exists.
    """

    spec: Json = field(repr=False)
    config: Json = field(repr=False)
    replicas: int
    wanted_spec: Json = field(repr=False)
    wanted_config: Json = field(repr=False)
    fingerprint: str = field(repr=False)
    now: str
    instances: list[Json] = field(default_factory=list, repr=False)


def add_missing_facts(state: Json, surroundings: Surroundings) -> None:
    """Complete `state` in place. Each part may rely on those before it."""
    surroundings = copy.deepcopy(surroundings)  # Parts of it end up in the state, and are edited there.
    had_members, had_config = "members" in state, "config" in state

    if not had_members:
        _add_members(state, surroundings)
    _abandon_incomplete_version(state, surroundings.now)
    _add_late_settings(state, surroundings.spec)
    _add_applied_spec(state, surroundings, had_members=had_members)
    _replace_omitted_versions(state)

    if "replica_headers" not in state:
        _add_upstream_headers(state, surroundings.spec)
    if "change" not in state:
        _add_aborted_change(state, surroundings)

    if not had_config:
        _add_request_settings(state, surroundings)
        _add_change_config(state, surroundings)


def _index_specs(state: Json) -> dict[int, Json]:
    return {version.get("number", 1): version.setdefault("spec", {}) for version in state.get("versions", ())}


def _find_running_deployment(state: Json) -> Json | None:
    records = reversed(state.get("deployments", ()))
    return next((each for each in records if each["stage"] in ("replacing", "baking", "rolling-back")), None)


def _list_member_versions(state: Json) -> set[int]:
    return {member["version"] for member in state["members"]}


# Releases before 1.0


def _add_members(state: Json, surroundings: Surroundings) -> None:
    """Every instance was a member. A state that has been lost is rebuilt in the same way."""
    state["is_inferred"] = "applied" not in state
    if not surroundings.instances:  # Only the configuration can provide the replica count.
        state.update(members=[], applied_replicas=0)
        return

    specs = _index_specs(state)
    versions = {version.get("number", 1): version for version in state.get("versions", ())}
    members: list[Json] = []
    for instance in surroundings.instances:
        if any(instance[key] == member[key] for member in members for key in ("hostname", "number")):
            continue

        # The instance's copy of a version is the better one, because it has the values of the variables.
        number = instance["version"].get("number", 1)
        spec = instance["version"].setdefault("spec", {})
        spec |= select_missing_settings(spec, specs.get(number, {}))
        versions[number] = instance["version"]
        members.append({"hostname": instance["hostname"], "number": instance["number"], "version": number})

    # Without any record, the version that most members run is the current one. A tie goes to the older one.
    if not state.get("current") and not state.get("deployments"):
        numbers = [member["version"] for member in members]
        state["current"] = max(numbers, key=lambda number: (numbers.count(number), -number))

    state["members"] = sorted(members, key=lambda member: member["number"])
    state["versions"] = [*versions.values()]
    state["last_version"] = max(state.get("last_version", 0), *versions)


def _abandon_incomplete_version(state: Json, now: str) -> None:
    """Release 0.2.0 kept the environment of a new version only in its containers."""
    running = _find_running_deployment(state)
    lost = {*state.get("incomplete", ())} - _list_member_versions(state)
    if running is not None and running["stage"] != "rolling-back" and running["new"] in lost:
        reason = "the load balancer stopped before it had started a replica of the new version"
        running.update(stage="rolling-back", reason=reason, since=now)


def _add_late_settings(state: Json, configured: Json) -> None:
    """Some settings, such as the heartbeat, used to apply to all versions at once."""
    # The configured specs get them too, or each missing setting would count as an edit and be deployed.
    options = [record.get("options") for record in state.get("deployments", ())]
    for spec in (state.get("applied"), state.get("change", {}).get("spec"), *options):
        if spec is not None:
            spec |= select_missing_settings(spec, configured)

    for spec in _index_specs(state).values():
        spec |= select_missing_settings(spec, state.get("applied", configured))


def _add_applied_spec(state: Json, surroundings: Surroundings, *, had_members: bool) -> None:
    """The state did not say which configuration had taken effect. The first version came from it."""
    if "applied" in state or not state.get("current"):
        return

    specs = _index_specs(state)
    state["applied"] = (
        specs[1].copy() if 1 in specs else _infer_applied(specs[state["current"]], surroundings.spec)
    )

    # This keeps the present count, which `/add` or `/rm` may have set.
    is_scaled_to_zero = had_members and not state["members"]
    if not state.get("applied_replicas") and (surroundings.instances or is_scaled_to_zero):
        state["applied_replicas"] = surroundings.replicas


def _infer_applied(running: Json, configured: Json) -> Json:
    """Return the spec that the configuration most likely had.

    If the running version differs from the configuration in its image, command or a variable's value,
    `deploy` may have caused that, so the running value is preserved. Any other difference must come from a
    configuration change.
    """
    names = dict(running.get("env", ()))
    env = [[name, value] for name, value in configured.get("env", ()) if name in names]

    applied = {name: value for name, value in running.items() if name not in ("image", "command")}
    return (
        applied
        | {name: configured[name] for name in ("image", "command") if name in configured}
        | {"env": env}
    )


# Releases up to 1.0.2


def _replace_omitted_versions(state: Json) -> None:
    """A member's version used to be left out if another deployment had superseded it. If the member is still
    running, adoption restores that version from the instance.
    """
    known, current = _index_specs(state), state.get("current")
    state["members"] = [
        member if member["version"] in known else member | {"version": current}
        for member in state["members"]
        if member["version"] in known or current
    ]


def _add_upstream_headers(state: Json, active: Json) -> None:
    """A version had no request headers, and every external server got the configured ones."""
    if not (headers := active.get("upstream_headers")):
        return

    specs = _index_specs(state)
    recipients = {*active.get("upstream", ())}
    recipients.update(
        url for number in _list_member_versions(state) for url in specs[number].get("upstream", ())
    )

    # The headers of a server that is no longer in use are unknown, and today's are not meant for it.
    in_use = [spec for spec in specs.values() if recipients.issuperset(spec.get("upstream", ()))]

    # The applied spec gets the headers too, or it would differ from the configuration and be deployed.
    options = [record.get("options") for record in state.get("deployments", ())]
    for spec in (*in_use, state.get("applied"), *options):
        if spec and spec.get("upstream") and not spec.get("upstream_headers"):
            spec["upstream_headers"] = headers


def _add_aborted_change(state: Json, surroundings: Surroundings) -> None:
    """Configuration changes had no record. One that a user had aborted must stay so."""
    fields = _list_aborted_fields(state)
    wanted = surroundings.wanted_spec

    # A configuration that has been edited since is a new change.
    if fields and not diff_specs(state.get("applied", wanted), wanted):
        fingerprint = surroundings.fingerprint
        state["change"] = {
            "id": 1,
            "stage": "aborted",
            "fingerprint": fingerprint,
            "spec": wanted,
            "fields": fields,
        }


def _list_aborted_fields(state: Json) -> list[str]:
    """Return the fields of the last configuration change if a user rolled it back before it was done."""
    for record in reversed(state.get("deployments", ())):
        is_manual = record.get("cause") == "manual" and record["stage"] != "failed"
        if record.get("is_config") and (is_manual or record.get("reason") is None):
            break
    else:
        return []

    current = state.get("current", 0)
    if not is_manual or record["old"] != current or str(record["new"]) in state.get("served", ()):
        return []

    specs = _index_specs(state)
    aborted = specs.get(record["new"], state.get("applied"))
    return diff_specs(specs.get(current, {}), aborted) if aborted else []


# Releases up to 1.2.0


def _add_request_settings(state: Json, surroundings: Surroundings) -> None:
    """All versions had one set of settings. Release 1.2.0 stored only their access controls."""
    specs = _index_specs(state)
    if state.get("settings") or not specs:
        return

    # Release 1.0.0 stored no list of services, so each service seems to be new and has no route yet.
    present = surroundings.config.get("settings", {})
    if not request_settings.has_routes(present) and "replica_headers" not in state:
        present = surroundings.wanted_config.get("settings", {})

    # After `down`, `up` adds the service with a bare entry while it uploads the code. That entry says nothing
    # about any version, so they all get their settings from the change that follows.
    active = surroundings.spec
    awaits_upload = active.get("code") and not (active.get("files") or active.get("image"))
    is_removed = state.get("is_removed") or (awaits_upload and not state["members"])

    running = _find_running_deployment(state) or {}
    serving = {state.get("current"), running.get("old"), running.get("new"), *_list_member_versions(state)}

    state["settings"] = {}
    for number, spec in specs.items():
        own = _select_held_controls(state, number)
        if headers := spec.get("upstream_headers") if spec.get("upstream") else state.get("replica_headers"):
            own["request_header"] = headers

        if number in serving and not is_removed:
            has_upstream = bool(spec.get("upstream") or active.get("upstream"))
            stored: Json = {"effective": _combine_settings(present, own, has_own_headers=has_upstream)}
        else:
            stored = {"effective": {"options": own}, "is_inherited": True}
        state["settings"][str(number)] = stored

    if is_removed:
        state["is_removed"] = bool(state.get("current"))
        return

    # The options in effect include the controls that the current version holds. Those were not configured, so
    # their absence from the file must not count as an edit.
    if _select_held_controls(state, state.get("current", 0)):
        applied = state["controls"].get("applied", {})
        present = present | {
            "options": request_settings.replace_controls(present.get("options", {}), applied)
        }
    state["config"] = surroundings.config | {"settings": present}


def _select_held_controls(state: Json, number: int) -> Json:
    """Return the access controls under which a version last served, and that have been dropped since."""
    controls = state.get("controls", {})
    own = controls.get("by_version", {}).get(str(number), {})
    return request_settings.select_dropped_controls(controls.get("applied", {}), own)


def _combine_settings(present: Json, own: Json, *, has_own_headers: bool) -> Json:
    options = request_settings.add_dropped_controls(present.get("options", {}), own)

    # The headers for an external server often hold its API key, which must reach no other.
    if has_own_headers:
        options.pop("request_header", None)
        options |= {name: value for name, value in own.items() if name == "request_header"}
    return present | {"options": options}


def _add_change_config(state: Json, surroundings: Surroundings) -> None:
    """The record of a change had only the spec of its configuration."""
    change, config = state.get("change"), state.get("config")
    if change is None or config is None:
        return

    if change.get("fingerprint", "") != surroundings.fingerprint:
        change["config"] = config
        return

    # Those releases activated the routes and removed the access controls after everything else.
    wanted = surroundings.wanted_config.get("settings", {})
    pending = request_settings.diff_settings(config["settings"], wanted)
    change.update(config=surroundings.wanted_config, fields=[*change.get("fields", ()), *pending])

    if change["stage"] == "aborted":
        state["config"] = config | {"settings": wanted}
    elif pending and change["stage"] != "failed":
        change.update(stage="running", deployment=None)  # The start then deploys those settings.
