"""The exception for rejected requests, the check of users' text, and messages for what Quart rejects.

Each app converts them to responses in its error handlers.
"""

import re
import unicodedata

from quart import current_app, request
from werkzeug.exceptions import HTTPException

_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Matches what a terminal would obey, and what would reverse the text after a name.

`str.isprintable` also refuses the spaces and joiners that Japanese, Persian and emoji need.
"""


class RequestRejectedError(Exception):
    """An error that a handler raises to reject a request with an HTTP status. The request has no effect."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


def validate_text(subject: str, text: str, max_length: int) -> None:
    """Reject the request with 400 if a user's text, such as "a topic", is too long or could forge output."""
    if len(text) > max_length:
        raise RequestRejectedError(400, f"{subject} has at most {max_length} characters")

    try:
        refuse_control_characters(text)
    except ValueError as error:
        raise RequestRejectedError(400, f"{subject} {error}") from None


def refuse_control_characters(text: str) -> None:
    """Raise a `ValueError` that names the first control character in a user's text, if it has one."""
    if match := _CONTROL_CHARACTER.search(text):
        name = f"U+{ord(match[0]):04X} {unicodedata.name(match[0], '')}".strip()
        raise ValueError(f"must not contain the control character {name}")


def describe_http_error(error: HTTPException) -> str:
    """Return the error message for an HTTP error that Quart raised for the current request."""
    match error.code:
        case 404:
            return f"there is no page '{request.path}'"
        case 405:
            return f"{request.method} is not possible on '{request.path}'"
        case 413:
            return f"the body has more than {current_app.config['MAX_CONTENT_LENGTH']} bytes"
    return error.name
