"""The number of the stored format, and the loop that brings a document up to it. No I/O."""

import copy
from collections.abc import Callable, Mapping
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError

Json = dict[str, Any]

Step = Callable[[Json], None]
"""Converts a document to the next format, in place."""

FORMAT = 3
"""The format that this release writes, under the key `format` of each document."""


class NewerFormatError(BackendError):
    """A later release has saved the document. It is not damaged, so no older copy may take its place."""

    code = ErrorCode.STATE_TOO_NEW

    def __init__(self, number: int) -> None:
        super().__init__(
            f"the saved state has format {number}, and this release reads formats up to {FORMAT}; nothing "
            "was changed; upgrade loadbalancer to the release that saved the state, or to a later one"
        )


def is_outdated(document: Json) -> bool:
    """Return whether an earlier format has to be migrated before a model can read `document`."""
    number = document.get("format")
    return number is None or (isinstance(number, int) and number < FORMAT)


def migrate(document: Json, steps: Mapping[int, Step]) -> Json:
    """Return `document` in the current format. The argument stays as it is.

    Args:
        steps: The step from each format to the next. A document without a number has the first of them.

    Raises:
        NewerFormatError: The document has a higher number than `FORMAT`.
        ValueError: It is malformed.
    """
    if not isinstance(document, dict):
        raise ValueError("it is not a JSON object")

    number = document.get("format", min(steps))
    if not isinstance(number, int) or number < min(steps):
        raise ValueError("format: not the number of a format")
    if number > FORMAT:
        raise NewerFormatError(number)
    if number == FORMAT:
        return document

    migrated = copy.deepcopy(document)
    for start in range(number, FORMAT):
        try:
            steps[start](migrated)
        except (AttributeError, LookupError, TypeError) as error:
            # The error's own text could quote a secret.
            raise ValueError(f"unexpected structure in format {start}: {type(error).__name__}") from None
    return migrated | {"format": FORMAT}
