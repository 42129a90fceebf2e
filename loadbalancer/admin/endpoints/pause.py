"""The endpoints `/lb/pause` and `/lb/resume`."""

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from quart import Quart, Response, request
from quart_schema import document_request, document_response

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.response_schemas import (
    MessageResponse,
    document_errors,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import check_saved, current_pool
from loadbalancer.admin.common.validation import code_for, format_validation_error
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError, ConflictError

MAX_PAUSE_SECONDS = 3600.0

DEFAULT_PAUSE_SECONDS = 30.0


class PauseRequest(BaseModel):
    """A request to pause traffic for some time, or to enter maintenance mode."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    seconds: float = Field(
        DEFAULT_PAUSE_SECONDS,
        gt=0,
        le=MAX_PAUSE_SECONDS,
        strict=True,
        allow_inf_nan=False,
        description="duration of the pause in seconds, which is also the longest that a request waits",
    )
    maintenance: bool = Field(
        False,
        strict=True,
        description="respond with 503 until /lb/resume instead of queueing; cannot be combined with seconds",
    )


_SECONDS_MESSAGE = f"seconds must be a number above 0 and up to {MAX_PAUSE_SECONDS:.0f}, not {{value}}"
_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected seconds or maintenance",
    "bool_type": "maintenance must be true or false, not {value}",
    **dict.fromkeys(("float_type", "greater_than", "less_than_equal", "finite_number"), _SECONDS_MESSAGE),
}


def parse_pause_request(body: bytes) -> float | None:
    """Parse and validate a pause request.

    Args:
        body: A JSON object with `seconds` or `maintenance`. An empty body selects the default duration.

    Returns:
        The duration in seconds, or None for maintenance mode.

    Raises:
        BadRequestError: The request is invalid. The message names the offending value.
    """
    fields = parse_json_object(body, example='{"seconds": 30}') if body.strip() else {}
    try:
        parsed = PauseRequest.model_validate(fields)
    except ValidationError as error:
        raise BadRequestError(
            format_validation_error(error.errors(), _ERROR_MESSAGES), code=code_for(error.errors())
        ) from None
    if parsed.maintenance and "seconds" in fields:
        raise BadRequestError(
            "maintenance cannot be combined with seconds, because it lasts until resume",
            code=ErrorCode.CONFLICTING_PARAMETERS,
        )
    return None if parsed.maintenance else parsed.seconds


def add_pause_endpoints(app: Quart) -> None:

    @app.post("/lb/pause")
    @document_request(PauseRequest)
    @document_response(MessageResponse)
    @document_errors(403, 409)
    async def pause() -> Response:
        """Queue requests instead of forwarding them, for a limited time or until `/lb/resume`."""
        seconds = parse_pause_request(await request.body)
        if seconds is None:
            await current_pool().pauses.start_maintenance()
            check_saved("maintenance mode")
            return success_response("maintenance mode is on: requests get 503 until resume")
        await current_pool().pauses.pause(seconds)
        return success_response(f"requests are paused for {seconds:g} s")

    @app.post("/lb/resume")
    @document_response(MessageResponse)
    @document_errors(403, 409)
    async def resume() -> Response:
        """End a pause or maintenance mode."""
        pool = current_pool()
        if pool.freezer.is_holding_requests:
            raise ConflictError(
                "the service is frozen while its data is copied; its requests resume when that has ended",
                code=ErrorCode.CONFLICT,
            )

        was_in_maintenance = pool.snapshot.maintenance
        was_paused = pool.pauses.resume("as asked for") or await pool.pauses.stop_maintenance()
        if was_in_maintenance:  # A pause is never saved.
            check_saved("the end of maintenance mode")
        return success_response("requests resumed" if was_paused else "requests were not paused")
