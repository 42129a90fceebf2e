"""Parses the JSON body of an admin request."""

import json
from collections.abc import Mapping
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.values.text_file import MAX_NESTING, describe_lookalike, is_too_deep
from loadbalancer.errors import BadRequestError


def parse_json_object(body: bytes, *, example: str) -> Mapping[str, Any]:
    """Parse a JSON object, rejecting duplicate keys.

    Args:
        body: The request body.
        example: A valid object to show in the error message.

    Raises:
        BadRequestError: The body is not a JSON object, or has a duplicate key.
    """
    try:
        fields = json.loads(body, object_pairs_hook=reject_duplicate_keys)
    except RecursionError:
        raise _refuse_nesting() from None
    except ValueError as error:
        raise BadRequestError(
            f"the body is not JSON: {_describe_json_error(error)}; send an object such as {example}",
            code=ErrorCode.INVALID_JSON,
        ) from None
    if not isinstance(fields, dict):
        raise BadRequestError(
            f"the body must be a JSON object such as {example}", code=ErrorCode.INVALID_BODY
        )
    if is_too_deep(fields):
        raise _refuse_nesting()
    return fields


def _refuse_nesting() -> BadRequestError:
    return BadRequestError(
        f"the body nests objects or arrays more than {MAX_NESTING} levels deep; flatten them",
        code=ErrorCode.INVALID_JSON,
    )


def _describe_json_error(error: ValueError) -> str:
    """Describe the cause and position of a JSON error without quoting the body, which may hold secrets."""
    if isinstance(error, json.JSONDecodeError):
        hint = describe_lookalike(error.doc, error.pos)
        return hint or f"{error.msg.removesuffix(' at')} at line {error.lineno}, column {error.colno}"
    if isinstance(error, UnicodeDecodeError):
        return f"byte {error.start + 1} is not valid {error.encoding.upper()}"
    return "a number has too many digits"


def reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return the pairs as a dict, or raise a `BadRequestError` if a name occurs twice."""
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise BadRequestError(f"'{name}' is given twice", code=ErrorCode.DUPLICATE_PARAMETER)
        fields[name] = value
    return fields
