"""The endpoint of `loadbalancer rollback`, which undoes the last change in all its services."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response, request
from quart_schema import document_request, document_response

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.response_schemas import document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import current_service
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.deployments import RollbackResult
from loadbalancer.config.loader.project_tables import SharedChangeId
from loadbalancer.platform.routes.deployments import MakeRollbackRequest, read_idempotency_key


class RollbackOptions(BaseModel):
    """What to roll back."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    version: int | None = Field(None, ge=1, description="version to return to; default: undo the last change")
    scope: Literal["service", "change", "project"] = Field(
        "change",
        description="service: only this one; change: also the others that its last change has changed; "
        "project: those of the last change to any service of its project",
    )
    restore_access: bool = Field(False, description="also loosen access controls")
    check: bool = Field(False, description="dry run: only report what would change")
    shared_change: SharedChangeId = ""


RollbackResponse = make_response_type(
    "RollbackResponse",
    RollbackResult,
    "The services that roll back, with the versions and the settings that they return to.",
)


@dataclass(frozen=True, slots=True)
class RollbackRoutes:
    """What the control plane supplies for rollbacks. Both functions take the name of a service first."""

    make_request: MakeRollbackRequest
    roll_back: Callable[[str, RollbackOptions, str], Awaitable[RollbackResult]]


def add_rollback_route(app: Quart, routes: RollbackRoutes) -> None:

    @app.post("/lb/rollback")
    @document_request(RollbackOptions)
    @document_response(RollbackResponse)
    @document_errors(403, 409)
    async def undo_change() -> Response:
        """Undo the last change, or return to a version. Waits for the result only if a removed service
        returns.
        """
        body = await request.body
        fields = parse_json_object(body, example='{"version": 3}') if body.strip() else {}
        options = validate_fields(RollbackOptions, fields)

        name = current_service().published.name
        return success_response(await routes.roll_back(name, options, await read_idempotency_key()))
