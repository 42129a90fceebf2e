"""Completes and compares the specs of versions, as a state or the label of a replica holds them. No I/O."""

from loadbalancer.migrations.formats import Json

_HEARTBEAT_FIELDS = (
    "heartbeat_path",
    "heartbeat_host",
    "heartbeat_port",
    "heartbeat_status",
    "heartbeat_grpc",
)

_LATE_FIELDS = (*_HEARTBEAT_FIELDS, "upstream_protocol", "start_timeout")
"""The settings that applied to all versions at once, before they became part of each."""

_KEY_BY_FIELD = {
    "port": "replica-port",
    "volumes": "volume",
    "labels": "label",
    "log_options": "log-opt",
    "networks": "network",
    "secrets": "swarm-secret",
    "configs": "swarm-config",
    "asset_paths": "asset-path",
    "upstream_headers": "request-header",
    "has_web": "web",
    "processes": "process",
}
"""The keys of the configuration file that are not spelled like their field."""

_UNCOMPARED_FIELDS = ("files", "pull", "release_command", "procfile_commands")
"""A difference in these is no edit that needs a deployment."""


def select_late_options(options: Json) -> Json:
    """Return the options of a service from which the migration of its state completes its versions."""
    return {name: options[name] for name in _LATE_FIELDS if name in options}


def select_missing_settings(spec: Json, source: Json) -> Json:
    """Return those of `_LATE_FIELDS` that `spec` lacks, with the values that `source` has."""
    missing = [name for name in ("upstream_protocol", "start_timeout") if not spec.get(name)]
    if not spec.get("heartbeat_path"):
        missing += _HEARTBEAT_FIELDS
    return {name: source[name] for name in missing if name in source}


def add_template_digests(version: Json) -> None:
    """Copy the content digest of a version to its templates, which release 1.2.0 wrote without one.
    Otherwise the next build from the cache would count as a change.
    """
    if not version.get("image_content_digest"):
        return

    spec = version.get("spec", {})
    for owner in (spec, *spec.get("processes", ())):
        template = owner.get("container_template")
        if template and template.get("image_id") == version.get("image_id"):
            template["image_content_digest"] = version["image_content_digest"]


def diff_specs(old: Json, new: Json) -> list[str]:
    """Return the keys in which two specs without their defaults differ, such as `image` or `env.NAME`."""
    keys = []
    for field in old | new:
        key = _KEY_BY_FIELD.get(field, field.replace("_", "-"))
        if field in ("env", "labels", "log_options", "processes", "cron"):
            before, after = _index_entries(old, field), _index_entries(new, field)
            keys += [f"{key}.{name}" for name in before | after if before.get(name) != after.get(name)]
        elif field not in _UNCOMPARED_FIELDS and old.get(field) != new.get(field):
            keys.append(key)
    return keys


def _index_entries(spec: Json, field: str) -> Json:
    entries = spec.get(field, ())
    if field not in ("processes", "cron"):
        return dict(entries)

    # A process type's replica count is no part of a version.
    return {entry["name"]: entry | {"replicas": None, "env": dict(entry.get("env", ()))} for entry in entries}
