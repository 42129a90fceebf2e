"""Says how a running version differs from its configuration, and what to do about it. No I/O."""

from collections.abc import Sequence

from loadbalancer.config.defaults import DEFAULT_SERVICE
from loadbalancer.fleet.model.names import MOVED_TAG, cli_hint, format_keys

EDITED_FOLDER = "folder-contents"
"""A pseudo field name like `MOVED_TAG`. The directory that `folder` names differs from the version's copy."""


def advise_on_drift(service: str, fields: Sequence[str], *, is_project: bool) -> list[str]:
    """Return one sentence for each kind of difference, with its command in backticks.

    Args:
        service: The name of the service, or an empty string for the unnamed one.
        fields: The names of the fields that differ, including pseudo fields.
        is_project: Whether `up` has configured the service.
    """
    sentences = []
    if differing := [field for field in fields if field not in (MOVED_TAG, EDITED_FOLDER)]:
        advice = "to match the configuration, run: `loadbalancer apply --force FILE`"
        if is_project or "code" in differing:
            advice = "to match the project's directory, run there: `loadbalancer up`"
        elif any(field.startswith("env.") for field in differing):
            # `apply --force` would delete the variables that only `deploy` has set, which are often secrets.
            advice = f"to see where each variable came from, run: `{cli_hint('env', service)}`"
        sentences.append(
            f"the running version differs from the configuration in {format_keys(differing)}; {advice}"
        )
    if MOVED_TAG in fields:
        command = "loadbalancer up" if is_project else cli_hint("deploy", service)
        sentences.append(f"the image tag now points to another build; to deploy it, run: `{command}`")
    if EDITED_FOLDER in fields:
        # `up` takes only named services.
        command = "up" if service not in ("", DEFAULT_SERVICE) else "deploy --folder FOLDER"
        sentences.append(
            "the files in the folder have changed, and the service still runs the earlier copy; to deploy "
            f"them, run: `loadbalancer {command}`"
        )
    return sentences
