"""Reads a project's Compose files as text, for what must be known without asking Compose."""

import os
import re
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.containers import COMPOSE_FILES
from loadbalancer.cli.compose.reading.model import ProjectRefusedError
from loadbalancer.config.values.text_file import MAX_CONFIG_FILE_BYTES, MAX_NESTING, read_text

NESTING_PROBLEM = f"the Compose files nest keys or lists more than {MAX_NESTING} levels deep; flatten them"

_FAR_TOO_DEEP = 20 * MAX_NESTING
"""Compose's time grows with the square of the depth. It is still quick at this one."""

_DEEP_BLOCK = re.compile(rf"^(?: |[-?] ){{{_FAR_TOO_DEEP}}}", re.MULTILINE)
_INCLUDE_SECTION = re.compile(r"^include:.*(?:\n(?:[ #\r-].*)?$)*", re.MULTILINE)


def read_files(given: Sequence[str]) -> dict[str, str]:
    """Return the text of a project's files and of those that they include, by path.

    Args:
        given: The values of `--file`.

    Raises:
        ProjectRefusedError: A file is too large.
    """
    texts: dict[str, str] = {}
    pending = _list_files(given)
    while pending:
        path = os.path.realpath(pending.pop(0))
        if path in texts or not os.path.isfile(path):  # Compose also reads pipes and Git repositories.
            continue

        if os.path.getsize(path) > MAX_CONFIG_FILE_BYTES:
            raise ProjectRefusedError(
                f"{path} has more than {MAX_CONFIG_FILE_BYTES:,} bytes; make it smaller",
                code=ErrorCode.INVALID_CONFIG_FILE,
            )
        try:
            texts[path] = read_text(path)
        except ValueError:
            continue

        for section in _INCLUDE_SECTION.findall(texts[path]):
            names = re.findall(r"[\w./-]+\.ya?ml", re.sub("#.*", "", section))
            pending += [Path(path).parent / name for name in names]
    return texts


def check_limits(given: Sequence[str]) -> None:
    """Raise `ProjectRefusedError` for files so large or deep that Compose would take long to read them."""
    if any(map(_is_far_too_deep, read_files(given).values())):
        raise ProjectRefusedError(NESTING_PROBLEM, code=ErrorCode.INVALID_CONFIG_FILE)


def _is_far_too_deep(text: str) -> bool:
    # The brackets and spaces of strings count too, hence the wide margin. The exact limit applies to the
    # model that Compose prints.
    depths = accumulate(1 if bracket in "[{" else -1 for bracket in re.findall(r"[][{}]", text))
    return max(depths, default=0) >= _FAR_TOO_DEEP or _DEEP_BLOCK.search(text) is not None


def _list_files(given: Sequence[str]) -> list[Path]:
    """Return the files that Compose reads. It has no command that lists them."""
    names = given or [name for name in os.environ.get("COMPOSE_FILE", "").split(os.pathsep) if name]
    if not names:
        overrides = [name.replace(".", ".override.") for name in COMPOSE_FILES]
        names = [next(filter(os.path.isfile, group), "") for group in (COMPOSE_FILES, overrides)]
    return [Path(name) for name in names if name]
