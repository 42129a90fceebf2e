"""The number of the stored format, and the loop that brings a document up to it. No I/O."""

import copy
from collections.abc import Callable, Mapping
from typing import Any

from pydantic_core import from_json, to_json

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError

Json = dict[str, Any]

Step = Callable[[Json], None]
"""Converts a document to the next format, in place."""

Migration = Callable[[Json], Json]
"""Returns a document of any format in the current one."""

FORMAT = 3
"""The format that this release writes, under the key `format` of each document."""

_FIRST_WRAPPED_FORMAT = 3
"""From this format on, a stored text has the fields of its document under the key `state`."""

_UNREADABLE_FOR_1_X = {
    "groups": {
        "SAVED BY RELEASE 2.0 OR LATER. Do not discard it. Start that release; see its revert-upgrade": 0
    },
    "retired": 0,
    "members": 0,
}
"""Releases before 2.0 ignore the number, and would take a newer state for an empty one. These values have the
wrong types for them, so they fail instead. Most of them quote the key in `groups` in their error.
"""


class NewerFormatError(BackendError):
    """A later release has saved the document. It is not damaged, so no older copy may take its place."""

    code = ErrorCode.STATE_TOO_NEW

    def __init__(self, number: int) -> None:
        super().__init__(
            f"the saved state has format {number}, and this release reads formats up to {FORMAT}; nothing "
            "was changed; upgrade loadbalancer to the release that saved the state, or to a later one"
        )


def encode_document(document: Json) -> str:
    """Return the text in which a storage keeps a document of the current format."""
    state = {key: value for key, value in document.items() if key != "format"}
    return to_json({"format": document["format"], "state": state, **_UNREADABLE_FOR_1_X}).decode()


def decode_document(text: str | bytes) -> Json:
    """Return the document in a stored text of any format. Raises `ValueError` if it is malformed."""
    try:
        stored = from_json(text)
    except ValueError as error:
        raise ValueError(f"Invalid JSON: {error}") from None
    if not isinstance(stored, dict):
        raise ValueError("it is not a JSON object")

    # The layout of a newer format is unknown, and `migrate` refuses it by its number.
    if not _FIRST_WRAPPED_FORMAT <= (number := _get_format(stored, 1)) <= FORMAT:
        return stored
    if not isinstance(state := stored.get("state"), dict):
        raise ValueError("state: it is not a JSON object")
    return state | {"format": number}


def is_outdated(document: Json) -> bool:
    """Return whether a document, or the JSON of its stored text, has an earlier format."""
    return _get_format(document, 1) < FORMAT


def _get_format(document: Json, lowest: int) -> int:
    number = document.get("format", lowest)
    if not isinstance(number, int) or number < lowest:
        raise ValueError("format: it is not the number of a format")
    return number


def migrate(document: Json, steps: Mapping[int, Step]) -> Json:
    """Return `document` in the current format. The argument stays as it is.

    Args:
        steps: The step from each format to the next. A document without a number has the first of them.

    Raises:
        NewerFormatError: The document has a higher number than `FORMAT`.
        ValueError: It is malformed.
    """
    number = _get_format(document, min(steps))
    if number > FORMAT:
        raise NewerFormatError(number)
    if number == FORMAT:
        return document

    migrated = copy.deepcopy(document)
    for start in range(number, FORMAT):
        try:
            steps[start](migrated)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            # The error's own text could quote a secret.
            raise ValueError(f"unexpected structure in format {start}: {type(error).__name__}") from None
    return migrated | {"format": FORMAT}
