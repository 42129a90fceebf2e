"""The endpoint of `loadbalancer rollback`, which undoes the last change in all its services."""

from quart import Quart, Response, request
from quart_schema import document_querystring, document_request, document_response

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.response_schemas import document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.deployments import RollbackResult
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.consent import ConsentQuery, read_query
from loadbalancer.platform.endpoints.context import current_controller
from loadbalancer.platform.endpoints.deployments import read_idempotency_key
from loadbalancer.platform.plan.rollback_plan import RollbackOptions

RollbackResponse = make_response_type(
    "RollbackResponse",
    RollbackResult,
    "The services that roll back, with the versions and the settings that they return to.",
)


def add_rollback_endpoint(app: Quart, control: Control) -> None:

    @app.post("/lb/rollback")
    @document_querystring(ConsentQuery)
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
        consent = read_query(ConsentQuery).consent

        name = current_controller().published.name
        key = await read_idempotency_key()
        return success_response(await control.run(control.rollbacks.roll_back(name, options, key, consent)))
