"""The request model of `/add` and `/rm`, which is used for both validation and the OpenAPI document.

The model defines all constraints. `parse_membership_request` reads a JSON body or a query string into it, and
converts the first validation error into a message that names the offending value.
"""

import json
import re
from collections.abc import Mapping
from typing import Annotated, Any, Self, TypeVar
from urllib.parse import parse_qsl

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, ValidationError, model_validator
from pydantic_core import ErrorDetails, PydanticCustomError

from loadbalancer.config.text_file import describe_lookalike
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError

ModelT = TypeVar("ModelT", bound=BaseModel)

_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"

HOSTNAME_PATTERN = rf"^{_LABEL}(?:\.{_LABEL})*$"
"""Matches a valid hostname (RFC 1123, section 2.1). As in Docker, a label may also contain underscores."""

Hostname = Annotated[str, Field(max_length=253, pattern=HOSTNAME_PATTERN)]


def allow_null(schema: dict[str, Any]) -> None:
    """Modify a model's JSON schema so that each optional field also accepts null.

    Null selects the field's default, because `parse_membership_request` and `parse_deploy_request` drop null
    fields before validation.
    """
    for name, field in schema["properties"].items():
        if name not in schema.get("required", ()):
            metadata = {key: field.pop(key) for key in ("default", "description", "title") if key in field}
            schema["properties"][name] = {"anyOf": [field, {"type": "null"}], **metadata}


class AddRemoveReplicasRequest(BaseModel):
    """The number of replicas to add or remove, and optionally the hostnames of some or all of them.

    `N` is an alias for `n`, and `replicas` is an alias for `hostnames`.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, json_schema_extra=allow_null)

    n: int = Field(
        ge=1,
        strict=True,
        validation_alias=AliasChoices("n", "N"),
        description="number of replicas to add or remove",
    )
    hostnames: tuple[Hostname, ...] = Field(
        (), validation_alias=AliasChoices("hostnames", "replicas"), description="hostnames of these replicas"
    )

    @model_validator(mode="after")
    def _check_duplicates(self) -> Self:
        seen: set[str] = set()
        for hostname in self.hostnames:
            if hostname.lower() in seen:
                raise PydanticCustomError(
                    "repetition", "hostname '{name}' is given twice", {"name": hostname}
                )
            seen.add(hostname.lower())
        return self


_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected n or hostnames",
    "missing": "n is missing; set it to the number of replicas",
    "int_type": "n must be an integer, not {value}",
    "greater_than_equal": "n must be at least 1, not {value}",
    "tuple_type": "hostnames must be a list of names, not {value}",
    "string_type": "hostnames must be a list of names, but {value} is not a string",
    "string_unicode": "{value} is not valid Unicode",
    "string_too_long": "{value} is not a valid hostname: it has more than 253 characters",
    "string_pattern_mismatch": "{value} is not a valid hostname",
}
"""Maps each pydantic error type to the message template for an invalid `/add` or `/rm` request."""


def parse_membership_request(body: bytes, query: str, *, too_many_names: str) -> AddRemoveReplicasRequest:
    """Parse and validate a request to `/add` or `/rm`.

    Args:
        body: A JSON object with `n` (or `N`) and optionally `hostnames` (or `replicas`).
        query: A query string such as `n=2&hostnames=a,b`, which is used if the body is empty.
        too_many_names: The error message for a request with more than n hostnames.

    Raises:
        BadRequestError: The request is invalid. The message names the offending value.
    """
    if body.strip() and query:
        raise BadRequestError(
            "pass n and hostnames either in the body or in the query, not in both",
            code=ErrorCode.DUPLICATE_PARAMETER,
        )
    fields = (
        parse_json_object(body, example='{"n": 2, "hostnames": ["a", "b"]}')
        if body.strip()
        else _parse_query_fields(query)
    )
    for field in AddRemoveReplicasRequest.model_fields.values():
        if isinstance(field.validation_alias, AliasChoices):
            spellings = [name for name in field.validation_alias.choices if name in fields]
            if len(spellings) > 1:
                raise BadRequestError(
                    "'{}' and '{}' are the same parameter; pass only one of them".format(*spellings),
                    code=ErrorCode.DUPLICATE_PARAMETER,
                )
    try:
        change = AddRemoveReplicasRequest.model_validate(
            {name: value for name, value in fields.items() if value is not None}
        )
    except ValidationError as error:
        message = format_validation_error(error.errors(), _ERROR_MESSAGES)
        first_error = _first_error(error.errors())
        if first_error["type"] == "string_pattern_mismatch":
            message += f": {_explain_invalid_hostname(first_error['input'])}"
        raise BadRequestError(message, code=code_for(error.errors())) from None
    if len(change.hostnames) > change.n:
        raise BadRequestError(too_many_names, code=ErrorCode.TOO_MANY_HOSTNAMES)
    return change


def _explain_invalid_hostname(hostname: str) -> str:
    """Return the reason why a name does not match `HOSTNAME_PATTERN`."""
    if not hostname:
        return "it is empty"
    if match := re.search(r"[^A-Za-z0-9._-]", hostname):
        # The code point identifies a character that is invisible or looks like a valid one.
        character = f"{match[0]!r} (U+{ord(match[0]):04X})"
        return f"it contains {character}; use ASCII letters, digits, hyphens, underscores and dots"
    if match := re.search(r"(?:^|\.)([._-])", hostname):
        return f"{match[1]!r} must not be the first character or follow a dot"
    if match := re.search(r"([.-])(?:\.|$)", hostname):
        return f"{match[1]!r} must not be the last character or precede a dot"
    return "it has more than 63 characters in a row without a dot"


def validate_fields(model: type[ModelT], fields: Mapping[str, Any]) -> ModelT:
    """Build `model` from a request's fields, or raise a `BadRequestError` that names the invalid field."""
    try:
        return model.model_validate(fields)
    except ValidationError as error:
        detail = error.errors()[0]
        raise BadRequestError(
            f"{'.'.join(map(str, detail['loc']))}: {detail['msg']}", code=ErrorCode.INVALID_PARAMETER
        ) from None


def parse_json_object(body: bytes, *, example: str) -> Mapping[str, Any]:
    """Parse a JSON object, rejecting duplicate keys.

    Args:
        body: The request body.
        example: A valid object to show in the error message.

    Raises:
        BadRequestError: The body is not a JSON object, or has a duplicate key.
    """
    try:
        fields = json.loads(body, object_pairs_hook=_reject_duplicate_keys)
    except (ValueError, RecursionError) as error:
        raise BadRequestError(
            f"the body is not JSON: {_describe_json_error(error)}", code=ErrorCode.INVALID_JSON
        ) from None
    if not isinstance(fields, dict):
        raise BadRequestError(
            f"the body must be a JSON object such as {example}", code=ErrorCode.INVALID_BODY
        )
    return fields


def _describe_json_error(error: ValueError | RecursionError) -> str:
    """Describe the cause and position of a JSON error without quoting the body, which may hold secrets."""
    if isinstance(error, json.JSONDecodeError):
        hint = describe_lookalike(error.doc, error.pos)
        return hint or f"{error.msg.removesuffix(' at')} at line {error.lineno}, column {error.colno}"
    if isinstance(error, UnicodeDecodeError):
        return f"byte {error.start + 1} is not valid {error.encoding.upper()}"
    return "it is nested too deeply" if isinstance(error, RecursionError) else "a number has too many digits"


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in pairs:
        if name in fields:
            raise BadRequestError(f"'{name}' is given twice", code=ErrorCode.DUPLICATE_PARAMETER)
        fields[name] = value
    return fields


def _parse_query_fields(query: str) -> Mapping[str, Any]:
    if not query:
        return {}
    try:
        pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=True, errors="strict")
    except ValueError:
        raise BadRequestError(
            f"the query '{query}' is not of the form n=2&hostnames=a,b", code=ErrorCode.INVALID_QUERY
        ) from None
    fields = _reject_duplicate_keys(pairs)
    for name in ("n", "N"):
        # Python refuses to convert thousands of digits. Such a value stays a string, which the model rejects.
        if re.fullmatch(r"-?[0-9]{1,18}", fields.get(name, "")):
            fields[name] = int(fields[name])
    for name in ("hostnames", "replicas"):
        if name in fields:
            fields[name] = fields[name].split(",") if fields[name] else []
    return fields


_CODES = {
    "extra_forbidden": ErrorCode.UNKNOWN_OPTION,
    "missing": ErrorCode.MISSING_PARAMETER,
    "env_empty_name": ErrorCode.EMPTY_VARIABLE_NAME,
    "env_name": ErrorCode.INVALID_VARIABLE_NAME,
    "env_ours": ErrorCode.RESERVED_VARIABLE,
    "env_value": ErrorCode.INVALID_VARIABLE_VALUE,
}
"""Maps pydantic error types to the API's error codes. Types without a specific code are not listed."""


def code_for(errors: list[ErrorDetails]) -> ErrorCode:
    """Return the API error code for the same validation error that `format_validation_error` picks from
    `errors`.
    """
    error = _first_error(errors)
    is_malformed = error["type"] in ("string_pattern_mismatch", "string_too_long", "string_unicode")
    if is_malformed and error["loc"][:1] in (("hostnames",), ("replicas",), ("hostname",)):
        return ErrorCode.INVALID_HOSTNAME
    return _CODES.get(error["type"], ErrorCode.INVALID_PARAMETER)


def _first_error(errors: list[ErrorDetails]) -> ErrorDetails:
    return next((error for error in errors if error["type"] == "extra_forbidden"), errors[0])


def format_validation_error(errors: list[ErrorDetails], templates: Mapping[str, str]) -> str:
    """Return a message for the first of pydantic's validation errors.

    An error about an unknown field takes precedence, because a misspelled field name may have caused the
    other errors.

    Args:
        errors: The errors that pydantic reported.
        templates: Message templates by error type, with `{field}` and `{value}` placeholders.
    """
    error = _first_error(errors)
    template = templates.get(error["type"])
    if template is None:
        return error["msg"]
    return template.format(field=error["loc"][0] if error["loc"] else "", value=_format_value(error["input"]))


def _format_value(value: Any) -> str:
    """Format a value as JSON, truncated to 80 characters."""
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 80 else f"{text[:77]}…"
