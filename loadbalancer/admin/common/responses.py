"""Builds the responses of the admin API."""

import json
from typing import Any

from quart import Response
from werkzeug.datastructures import Headers

from loadbalancer.local_response import LocalResponse


def success_response(message: Any, status: int = 200) -> Response:
    """Return a JSON response with the body `{"message": message, "status": "successful"}`. `message` may
    contain dataclasses.
    """
    body = json.dumps(
        {"message": message, "status": "successful"}, ensure_ascii=False, default=dataclass_to_dict
    )
    return to_quart_response(
        LocalResponse(status, body.encode(errors="backslashreplace"), (("Content-Type", "application/json"),))
    )


def dataclass_to_dict(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass as a dict, for JSON encoding. `dataclasses.asdict` would be slower,
    because it copies each value.
    """
    return {name: getattr(value, name) for name in value.__dataclass_fields__}


def to_quart_response(response: LocalResponse) -> Response:
    # The newline lets a shell's next prompt start on its own line after `curl`.
    return Response(response.body + b"\n", response.status, Headers(response.headers))
