"""The endpoint `/lb/ended-work`, which lists the workers and jobs that a change has ended.

A deployment ends work long after its request has got a response. That response therefore has a header with
the query for this endpoint, and the client sends it when its command ends.
"""

from http import HTTPStatus
from urllib.parse import urlencode

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response, g, request
from quart_schema import document_querystring, document_response

from loadbalancer.admin.common.response_schemas import make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.jobs import ENDED_WORK_HEADER, EndedWorkList
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.context import find_current_controller
from loadbalancer.util.clock_and_random import wall_time

EndedWorkResponse = make_response_type(
    "EndedWorkResponse", EndedWorkList, "The workers that were killed, and the jobs that were cancelled."
)


class EndedWorkQuery(BaseModel):
    """Query parameters of `/lb/ended-work`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    since: float = Field(0.0, allow_inf_nan=False, description="the earliest Unix time")
    project: str | None = Field(None, description="only this project; empty for the services without one")


def add_ended_work_endpoint(app: Quart, control: Control) -> None:

    @app.before_request
    async def remember_start() -> None:
        if (selection := _select_affected()) is not None:
            g.ended_work_query = urlencode({"since": wall_time(), **selection})

    @app.after_request
    async def add_query_header(response: Response) -> Response:
        is_authorized = response.status_code not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
        if is_authorized and "ended_work_query" in g:
            response.headers[ENDED_WORK_HEADER] = g.ended_work_query
        return response

    @app.get("/lb/ended-work")
    @document_querystring(EndedWorkQuery)
    @document_response(EndedWorkResponse)
    async def list_ended_work() -> Response:
        """List the workers that were killed at their stop timeout, and the jobs that a change cancelled."""
        query = validate_fields(EndedWorkQuery, request.args.to_dict())
        return success_response(control.ended_work.select(query.since, query.project))


def _select_affected() -> dict[str, str] | None:
    """Return the parameters that select the work which the request may end, or None if it ends none."""
    if request.method == "GET" or request.args.get("check") == "true":
        return None

    match request.path.split("/")[2:]:
        case ["projects", name]:
            return {"project": name}
        case ["services"]:
            return {"project": ""}
        case ["deploy" | "rollback" | "rm"] | ["processes", _, "scale"] | ["replicas", _, "restart"]:
            controller = find_current_controller()
            return {"project": controller.project} if controller else None
        case ["backup", "data"] if "move" in request.args:
            return {}
        case ["restore"]:
            return {}
    return None
