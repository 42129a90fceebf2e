"""Advice to operators that the server and the command line word alike. No I/O."""

import json
from collections.abc import Collection, Iterable, Sequence

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.problems import Remedy

MOVED_TAG = "image-id"
"""A pseudo field name in the list of differences between a version and the configuration. It means that the
version's image tag now points to another image.
"""

EDITED_FOLDER = "folder-contents"
"""A pseudo field name like `MOVED_TAG`. The directory that `folder` names differs from the version's copy."""

FRESH_START_ADVICE = "start once with serve --fresh, or with LB_FRESH=1"
"""How to discard the saved state. Only the variable can be typed under Compose."""

RELOAD_ADVICE = "fix it, then send SIGHUP; a flag or a variable needs a restart"

_KEY_LABELS = {"answer-header": "response-header", "container-template": "image or Compose settings"}


def cite_page(path: str) -> str:
    """Say where a page of the manual is. An installation lacks it, and the user's project has other docs."""
    return f"{path} in the load balancer's Git repository"


def format_keys(keys: Iterable[str]) -> str:
    """List keys by the names that users know. The admin API keeps its own, because clients depend on them."""
    return ", ".join(_KEY_LABELS.get(key, key) for key in keys)


def explain_retry_at_start(cause: str | None) -> str:
    """Return the warning for a failed edit that a start retries, given the cause of its rollback.

    It is "" for a service that has only returned with another one, because that one has the warning.
    """
    if cause == "other_service_failed":
        return ""

    return (
        "each start without running replicas retries this edit, and the service is down until that has "
        "succeeded or failed; to prevent that, correct or undo the edit, and repeat the step that applied it"
    )


def explain_skip_at_start() -> str:
    """Return the warning for a failed edit that no start retries."""
    return "a start keeps the old version, and does not retry this edit; `apply` or SIGHUP tries it again"


def explain_held_controls(
    controls: Sequence[str], version: int = 0, service: str = ""
) -> tuple[str, Message]:
    """Return why these access controls apply although the version lacks them, and the remedy."""
    command = Command("rollback", [str(version or "VERSION"), "--restore-access"], service)
    return (
        f"a rollback has kept {format_keys(controls)}, because the version's own settings admit more clients",
        Remedy("to restore those settings too, run", command),
    )


def advise_on_drift(
    service: str, fields: Sequence[str], *, is_project: bool, file: str = "FILE"
) -> list[Message]:
    """Return one sentence for each way in which a version differs from its configuration, with the command
    that resolves it in backticks.

    Args:
        service: The name of the service, or an empty string for the unnamed one.
        fields: The names of the fields that differ, including pseudo fields.
        is_project: Whether `up` has configured the service.
        file: The file that has configured it otherwise, as far as that is known.
    """
    sentences = []
    if differing := [field for field in fields if field not in (MOVED_TAG, EDITED_FOLDER)]:
        advice = Message("to match the configuration, run: `", Command("apply", ["--force", file]), "`")
        if is_project or "code" in differing:
            advice = Message("to match the project's directory, run there: `", Command("up"), "`")
        elif any(field.startswith("env.") for field in differing):
            # `apply --force` would delete the variables that only `deploy` has set, which are often secrets.
            advice = Message(
                "to see where each variable came from, run: `", Command("env", service=service), "`"
            )
        sentences.append(
            Message(
                f"the running version differs from the configuration (changed: {format_keys(differing)}); ",
                advice,
            )
        )
    if MOVED_TAG in fields:
        command = Command("up") if is_project else Command("deploy", service=service)
        sentences.append(
            Message("the image tag now points to another build; to deploy it, run: `", command, "`")
        )
    if EDITED_FOLDER in fields:
        command = Command("up") if is_project else Command("deploy", ["--folder", "FOLDER"], service)
        problem = "the files in the folder have changed, and the service still runs the earlier copy"
        sentences.append(Message(f"{problem}; to deploy them, run: `", command, "`"))
    return sentences


def advise_on_discarding(
    present: Collection[str], added: Iterable[str], *, is_compose: bool = False
) -> Remedy:
    """Return the line that extends `disposable` by the `added` entries."""
    value = json.dumps([*present, *dict.fromkeys(added)], ensure_ascii=False)
    if is_compose:
        return Remedy("if it may be lost, add this to x-loadbalancer", f"disposable: {value}")
    return Remedy("if it may be lost, set", f"disposable = {value}")
