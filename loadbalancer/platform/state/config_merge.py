"""Three-way merge of changed options into the running service spec. No I/O.

The desired state records the last applied options. Only differences from those count as changes and are
deployed. Unchanged options therefore never undo a manual deployment, and a change whose deployment failed is
retried.

An edited `folder` or a moved image tag is not a changed option, so a reboot never deploys half-finished work.
Even `apply --force` does not follow a tag, which may point to a build that was just rolled back.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from loadbalancer.api.advice import format_keys
from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import UNNAMED_IMAGE_REPOSITORY
from loadbalancer.api.plan import list_keys
from loadbalancer.config.diff import KEY_BY_SPEC_FIELD, PAIR_FIELDS, Difference, diff_entries, diff_part
from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec, ServiceVersion, get_spec
from loadbalancer.config.settings import FILE_ONLY_OPTIONS, VERSION_OPTIONS, resolve_field
from loadbalancer.config.values.masked_names import find_masks
from loadbalancer.config.values.validators import NameValuePairs
from loadbalancer.fleet.state.start_timeouts import copy_start_timeouts

_SOURCE_FIELDS = ("image", "folder", "code")
"""Fields that together say where the code comes from."""


def list_changed_options(old: ServiceSpec, new: ServiceSpec) -> list[str]:
    """Return the flags, such as `--image`, in which two specs differ. An option without one has its key."""
    keys = list_keys(diff_part(old, new))
    return [key if resolve_field(key) in FILE_ONLY_OPTIONS else f"--{key}" for key in keys]


def mask_fields(fields: Iterable[str], *specs: ServiceSpec) -> list[str]:
    """Return the keys of a diff as they may be shown. `specs` have the variables that they name."""
    masks = {f"env.{name}": f"env.{mask}" for name, mask in collect_masks(*specs).items()}
    return [*dict.fromkeys(masks.get(field, field) for field in fields)]


def collect_masks(*specs: ServiceSpec) -> dict[str, str]:
    """Return the result of `find_masks` for the variables of these specs and of their process types."""
    masks: dict[str, str] = {}
    for spec in specs:
        masks |= find_masks(spec.all_variables)
        for process in spec.processes:
            masks |= find_masks(spec.for_process(process.name).all_variables)
    return masks


def includes_changes(base: ServiceVersion | None, first: ServiceVersion, second: ServiceVersion) -> bool:
    """Return whether the version `second` keeps every change that the version `first` made to `base`. A
    different image or folder counts as a change too.
    """
    has_new_build = not first.has_same_build(base) if base else bool(first.image_id or first.spec.files)
    if has_new_build and not first.has_same_build(second):
        return False
    return diff_part(get_spec(base), first.spec).keys().isdisjoint(diff_part(first.spec, second.spec))


def names_other_code(before: ServiceSpec, after: ServiceSpec) -> bool:
    """Return whether an edit of the configuration changes which program serves the requests."""
    fields = (*_SOURCE_FIELDS, "command", "upstream", "container_template")
    return any(getattr(before, field) != getattr(after, field) for field in fields)


def inherit_commit(new: ServiceVersion, base: ServiceVersion) -> ServiceVersion:
    """Return `new` with the Git commit of `base`, if `new` has no commit of its own and both versions run the
    same image or stored folder.
    """
    is_same_build = bool(new.image_id or new.spec.files) and new.has_same_build(base)
    if new.commit or not is_same_build:
        return new

    return new.model_copy(update={"commit": base.commit, "commit_subject": base.commit_subject})


def describe_version_changes(
    older: ServiceVersion, newer: ServiceVersion, keys: Sequence[str] = ()
) -> list[str]:
    """Return a short phrase for each difference between two versions, such as "image changed". The values
    of environment variables are left out.

    Args:
        keys: The request settings in which the two versions differ.
    """
    # A rollback replaces the start timeouts of a stored version, so they no longer tell what a deployment has
    # changed. They are named only if nothing else explains the version.
    stored = older
    older = copy_start_timeouts(stored, newer.spec)
    has_new_timeout = older != stored or newer.replicas_of is not None

    fields = diff_part(older.spec, newer.spec)
    options = list_keys(fields)
    described = ["env", "web", "process", "cron", "code", "container-template"]
    # An uploaded image is named after its contents, so the user has not changed the option.
    has_new_upload = "image" in options and newer.spec.image.startswith(f"{UNNAMED_IMAGE_REPOSITORY}:")
    if has_new_upload:
        described.append("image")
    changes = [f"{option} changed" for option in options if option not in described]
    old_types, new_types = older.spec.process_types, newer.spec.process_types
    for name in dict.fromkeys((*old_types, *new_types)):
        if name not in old_types or name not in new_types:
            changes.append(f"process {name} {'added' if name in new_types else 'removed'}")
        elif name in diff_entries(older.spec, newer.spec, "processes"):
            changes.append(f"process {name} changed")
    changes += [f"cron job {key.removeprefix('cron.')} changed" for key in fields if key.startswith("cron.")]
    if older.image == newer.image and not older.has_same_image(newer):
        changes.append("another build of the image")
    # A changed variable builds the same code again, in another folder.
    has_same_code = bool(newer.spec.code) and older.spec.code == newer.spec.code
    if has_new_upload or (older.spec.files != newer.spec.files and not has_same_code):
        changes.append("new code")
    old_template, new_template = older.spec.container_template, newer.spec.container_template
    old_settings = old_template.settings if old_template else None
    new_settings = new_template.settings if new_template else None
    if old_settings != new_settings:
        changes.append("other container settings")
    old_spec, new_spec = (
        version.spec.model_copy(update={"env": tuple(version.spec.all_variables.items())})
        for version in (older, newer)
    )
    variables = diff_entries(old_spec, new_spec, "env")
    masks = collect_masks(older.spec, newer.spec)
    changes += [f"variable {masks.get(name, name)} {_name_edit(edit)}" for name, edit in variables.items()]
    changes += [f"{format_keys([key])} changed" for key in keys if key not in options]

    # A new version needs an explanation, but a return to an earlier one does not.
    if changes or newer.number < older.number:
        return changes
    return ["start-timeout changed" if has_new_timeout else "a restart"]


def _name_edit(edit: Difference) -> str:
    if edit.old is None:
        return "added"
    return "removed" if edit.new is None else "changed"


def select_deployed_variables(version: ServiceVersion, applied: ServiceSpec | None) -> NameValuePairs:
    """Return the variables of `version` that only `deploy` has set."""
    configured = {*version.configured_env, *dict(applied.env if applied else ())}
    return tuple((name, value) for name, value in version.spec.env if name not in configured)


def add_deployed_variables(
    options: ServiceSpec, version: ServiceVersion, applied: ServiceSpec | None
) -> ServiceSpec:
    """Return `options` with the variables of `version` that only `deploy` has set. They may be secrets that
    exist nowhere else.
    """
    if options.upstream:
        return options
    env = dict(select_deployed_variables(version, applied)) | dict(options.env)
    return options.model_copy(update={"env": tuple(env.items())}) if len(env) > len(options.env) else options


def format_deploy_command(running: ServiceSpec, configured: ServiceSpec, service: str = "") -> str:
    """Return the `deploy` command that would change the `running` spec back to the configured image, command
    and variables. The command and the variable values are shown as placeholders.
    """
    args = [configured.image] if configured.image != running.image else []
    if configured.command and configured.command != running.command:
        args += ["--command", "COMMAND"]  # Like variable values, the command may contain a password.

    masks = collect_masks(running, configured)
    for name, edit in diff_entries(running, configured, "env").items():
        if edit.new is not None:  # A variable that only `deploy` has set may be a secret's only copy.
            args += ["--env", f"{masks.get(name, name)}=VALUE"]
    return str(Command("deploy", args, service))


def merge_spec(previous: ServiceSpec, current: ServiceSpec, running: ServiceSpec) -> ServiceSpec:
    """Apply the changes between the `previous` and `current` options to the `running` spec."""
    running = strip_procfile(running)  # The new version reads its own Procfile.
    changes = {
        field: _merge_field(previous, current, running, field)
        for field in KEY_BY_SPEC_FIELD
        if getattr(previous, field) != getattr(current, field)
    }

    if not changes.keys().isdisjoint(_SOURCE_FIELDS):
        # After a rollback, the running code may have been named by another of these fields.
        changes.update({field: getattr(current, field) for field in _SOURCE_FIELDS})
        if any(changes[field] != getattr(running, field) for field in _SOURCE_FIELDS):
            changes["files"] = current.files
    if current.files and not current.code:  # `deploy --folder` names an uploaded folder without a digest.
        changes["files"] = current.files

    for trait in VERSION_OPTIONS.values():
        if not trait.needs_deployment:
            changes[trait.field] = getattr(current, trait.field)

        # After a rollback, an edit to one of the two would otherwise send one server's key to another.
        pair = (trait.field, VERSION_OPTIONS[trait.belongs_to].field) if trait.belongs_to else ()
        if not changes.keys().isdisjoint(pair):
            changes.update({field: getattr(current, field) for field in pair})

    return running.model_copy(update=changes)


def _merge_field(previous: ServiceSpec, current: ServiceSpec, running: ServiceSpec, field: str) -> Any:
    """Return the merged value of a changed field. Pairs and process types are merged one by one."""
    if field not in (*PAIR_FIELDS, "processes"):
        return getattr(current, field)
    changed = diff_entries(previous, current, field)
    kept = {_get_name(entry): entry for entry in getattr(running, field)}
    kept = {
        name: entry for name, entry in kept.items() if name not in changed or changed[name].new is not None
    }
    updates = {_get_name(entry): entry for entry in getattr(current, field) if _get_name(entry) in changed}
    return tuple((kept | updates).values())


def _get_name(entry: tuple[str, str] | ProcessSpec) -> str:
    return entry.name if isinstance(entry, ProcessSpec) else entry[0]
