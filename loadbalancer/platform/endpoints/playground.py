"""The endpoints below `/lb/playground`. They serve only the dashboard, and are no part of the public API."""

from pydantic import BaseModel, ConfigDict, NonNegativeInt
from quart import Quart, Response, request
from quart_schema import hide

from loadbalancer.admin.auth.csrf import reject_cross_site
from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.query_parsing import parse_query
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.status import build_status_report
from loadbalancer.platform.playground.faults import Fault
from loadbalancer.platform.playground.session import Playground, PlaygroundSettings


class PlaygroundQuery(BaseModel):
    """Query parameters of `GET /lb/playground`. See `Playground.poll`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    session: str = ""
    after: NonNegativeInt = 0


class FaultRequest(BaseModel):
    """A request to break or heal a replica."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    hostname: str
    fault: Fault


def add_playground_endpoints(app: Quart, control: Control) -> None:
    playground = Playground(control)

    @app.get("/lb/playground/status")
    @hide
    async def get_learner_status() -> Response:
        return success_response(await build_status_report(control, playground.get_clicked_faults()))

    @app.get("/lb/playground")
    @hide
    async def poll_playground() -> Response:
        # A poll keeps the traffic going, so it is checked like a change.
        reject_cross_site("POST", request.path, request.headers)

        query = parse_query(PlaygroundQuery, {})
        return success_response(playground.poll(query.session, query.after))

    @app.post("/lb/playground")
    @hide
    async def update_playground() -> Response:
        fields = parse_json_object(await request.body, example='{"sending": true}')
        await playground.update(validate_fields(PlaygroundSettings, fields))
        return success_response("the settings are in effect")

    @app.post("/lb/playground/faults")
    @hide
    async def inject_fault() -> Response:
        fields = parse_json_object(await request.body, example='{"hostname": "Server-1", "fault": "slow"}')
        change = validate_fields(FaultRequest, fields)
        await control.run(playground.inject(change.hostname, change.fault))
        return success_response(f"the fault of {change.hostname} is now '{change.fault}'")

    @app.post("/lb/playground/experiment")
    @hide
    async def start_experiment() -> Response:
        await playground.start_experiment()
        return success_response("the experiment has started")

    @app.delete("/lb/playground/experiment")
    @hide
    async def stop_experiment() -> Response:
        playground.stop_experiment()
        return success_response("the experiment has stopped")

    @app.delete("/lb/playground")
    @hide
    async def reset_playground() -> Response:
        await control.run(playground.reset())
        return success_response("the playground has been reset")
