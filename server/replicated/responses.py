"""JSON responses of the replicated services, and the mapping from exceptions to responses."""

import logging
from collections.abc import Mapping
from typing import Any

import msgspec
from quart import Response

from server.cluster.codec import EnvelopeDecodeError
from server.cluster.members import InvalidMemberListError
from server.lazy.errors import LogFullError, ReplicaBehindError
from server.log_codes import LogCode
from server.rejection import RequestRejectedError
from server.replicated.node import UnderReplicatedError
from server.replicated.service import ReplicaNotReadyError
from server.replicated.sessions import LABEL_HEADER, is_forwarded
from server.replicated.signed_labels import InvalidLabelError

ERROR_CODE_HEADER = "X-Error-Code"

log = logging.getLogger(__name__)


class UnrepeatableUpdateError(Exception):
    """An update has too few copies so far, and would take effect twice if another replica accepted it too."""


def json_response(message: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Build a JSON response with the fields `message` and `status`, which is `successful` or `failure`."""
    outcome = "successful" if status < 400 else "failure"
    body = msgspec.json.encode({"message": message, "status": outcome})
    return Response(body, status, dict(headers or {}), content_type="application/json")


def rejection_response(message: str, status: int, code: str = "") -> Response:
    """Build an error response. A 503 includes `Retry-After`, and `code` tells programs the reason."""
    headers = {ERROR_CODE_HEADER: code} if code else {}
    if status == 503:
        headers["Retry-After"] = "1"
    return json_response(f"<Error> {message}", status, headers)


def error_response(error: Exception, copies: int) -> Response:
    """Map an exception to a response. `copies` is the number of replicas that an update must reach."""
    match error:
        case RequestRejectedError():
            return rejection_response(error.message, error.status)
        case EnvelopeDecodeError() | InvalidMemberListError():
            return rejection_response(str(error), 400)
        case InvalidLabelError():
            return rejection_response(f"{LABEL_HEADER}: {error}", 400, "invalid_label")
        case UnrepeatableUpdateError():
            # This response keeps its `Retry-After`, so the load balancer does not try another replica.
            message = (
                f"fewer than {copies} replicas have the update yet, but it may still take effect; it has no "
                "Idempotency-Key, so do not repeat it"
            )
            return rejection_response(message, 503, "under_replicated")
        case ReplicaNotReadyError():
            code = "replica_not_ready"
            message = str(error)
        case ReplicaBehindError():
            code = "replica_behind"
            message = "this replica lacks updates that you have seen, and could not get them"
        case UnderReplicatedError():
            code = "under_replicated"
            message = (
                f"fewer than {copies} replicas have the update yet; repeat it with the same Idempotency-Key"
            )
        case LogFullError():
            code = "log_full"
            message = "the update log is full because another replica has been unreachable for too long"
        case _:
            log.error(
                "request failed with an internal error",
                exc_info=error,
                extra={"code": LogCode.INTERNAL_ERROR},
            )
            return rejection_response("internal error; see the log for details", 500)

    # Another replica may well serve this request, but `Retry-After` would keep the load balancer from asking.
    response = rejection_response(message, 503, code)
    if is_forwarded():
        del response.headers["Retry-After"]
    return response
