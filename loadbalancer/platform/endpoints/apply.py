"""The endpoints that apply a configuration file to the running load balancer, and report the progress."""

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response, request
from quart_schema import document_querystring, document_response

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.admin.common.response_schemas import (
    ApplyResponse,
    MessageResponse,
    document_errors,
    make_response_type,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.api.plan import (
    ChangeState,
)
from loadbalancer.platform.control.config_commands import ApplyQuery
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.consent import PlanQuery, read_query, respond_with_plan
from loadbalancer.platform.endpoints.context import current_controller

ChangeResponse = make_response_type(
    "ChangeResponse",
    ChangeState,
    "The stage of a configuration change, with the reason if it has failed or was aborted.",
)


class ChangeQuery(BaseModel):
    """Selects a configuration change; by default the latest."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    id: QueryInt | None = Field(None, description="id of the change; one that was replaced has failed")


_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected check, force or consent",
    "bool_parsing": "{field} must be true or false, not {value}",
}


def add_apply_endpoints(app: Quart, control: Control) -> None:

    @app.put("/lb/services")
    @document_querystring(ApplyQuery)
    @document_response(ApplyResponse)
    @document_errors(403, 409)
    async def apply_file() -> Response:
        """Apply a configuration file, sent as JSON. Responds once new services are up."""
        query = parse_query(ApplyQuery, _ERROR_MESSAGES)
        table = parse_json_object(await request.body, example='{"service": {"api": {"image": "api:7"}}}')
        return success_response(await control.run(control.config.apply(table, query)))

    @app.delete("/lb/retired/<name>")
    @document_querystring(PlanQuery)
    @document_response(MessageResponse)
    @document_errors(403, 409)
    async def forget_service(name: str) -> Response:
        """Delete the saved versions of a removed service, and the data outside its volumes."""
        query = read_query(PlanQuery)
        if query.check:
            return respond_with_plan(await control.forgetting.plan(name))

        message = f"deleted the saved versions of {name}"
        if archive := await control.run(control.forgetting.run(name, query.consent)):
            message += f", and moved its persistent data to {archive}; a new {name} starts without that data"
        await control.run(control.upgrade.forget(name))
        return success_response(message)

    @app.get("/lb/change")
    @document_querystring(ChangeQuery)
    @document_response(ChangeResponse)
    async def get_change() -> Response:
        """Get the stage of the latest or a given configuration change."""
        messages = {
            "extra_forbidden": "unknown parameter '{field}'; expected id",
            "int_parsing": "id must be the number of a change, not {value}",
        }
        query = parse_query(ChangeQuery, messages)

        name = current_controller().published.name
        return success_response(await control.config.describe_change(name, query.id))
