"""The endpoints of `loadbalancer up`, `down` and `env`."""

import re

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response, request
from quart_schema import document_querystring, document_request, document_response

from loadbalancer import __version__
from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.query_parsing import parse_query
from loadbalancer.admin.common.response_schemas import (
    ApplyResponse,
    document_errors,
    make_response_type,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.deployments import VariableList
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import (
    ProjectResult,
    SharedChangeState,
)
from loadbalancer.api.release import RELEASE_HEADER
from loadbalancer.config.loader.project_tables import ProjectRequest
from loadbalancer.errors import BadRequestError
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.context import current_controller, current_service
from loadbalancer.platform.plan.checks.consent import ConsentParameter
from loadbalancer.platform.state.variables import list_variables

_PROJECT_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,62}")


ProjectResponse = make_response_type(
    "ProjectResponse",
    ProjectResult,
    "What changes, the services whose code must be uploaded first, and those that the file has dropped.",
)


SharedChangeResponse = make_response_type(
    "SharedChangeResponse",
    SharedChangeState,
    "How far this load balancer has got with its part of a shared change.",
)


VariablesResponse = make_response_type(
    "VariablesResponse",
    VariableList,
    "The names of the current version's variables, and where each came from.",
)


class UpQuery(BaseModel):
    """Query parameters of `PUT /lb/projects/NAME`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    check: bool = Field(False, description="dry run: only report what would change")
    consent: ConsentParameter = ""


class DownQuery(UpQuery):
    """Query parameters of `DELETE /lb/projects/NAME`."""

    services: str = Field(min_length=1, description="the names of the services, separated by commas")


class SharedChangeDecision(BaseModel):
    """How a shared change ends."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    failure: str = Field(pattern="^[ -~]{0,300}$", description="why it has failed; empty if it has succeeded")


def add_project_endpoints(app: Quart, control: Control) -> None:

    @app.put("/lb/projects/<name>")
    @document_querystring(UpQuery)
    @document_request(ProjectRequest)
    @document_response(ProjectResponse)
    @document_errors(403, 409)
    async def up(name: str) -> Response:
        """Make the given services of a project match their tables and code, and leave all others alone."""
        _check_client()

        messages = {
            "extra_forbidden": "unknown parameter '{field}'; expected check or consent",
            "bool_parsing": "{field} must be true or false, not {value}",
        }
        query = parse_query(UpQuery, messages)
        body = parse_json_object(await request.body, example='{"services": {"api": {"options": {…}}}}')

        project = _check_name(name)
        wanted = validate_fields(ProjectRequest, body)
        config = control.config
        command = (
            config.plan_up(project, wanted) if query.check else config.up(project, wanted, query.consent)
        )
        return success_response(await control.run(command))

    @app.delete("/lb/projects/<name>")
    @document_querystring(DownQuery)
    @document_response(ApplyResponse)
    @document_errors(403, 409)
    async def down(name: str) -> Response:
        """Remove the given services of a project. Their versions and volumes stay."""
        query = validate_fields(DownQuery, request.args.to_dict())
        names = query.services.split(",")
        command = control.config.down(_check_name(name), names, query.consent, is_dry_run=query.check)
        return success_response(await control.run(command))

    @app.get("/lb/projects/<name>/changes/<id>")
    @document_response(SharedChangeResponse)
    async def shared_change(name: str, id: str) -> Response:
        """Report on a change that `up` or `rollback` has begun on several load balancers."""
        stage = control.manager.find_shared_stage(_check_name(name), id)
        return success_response(SharedChangeState(stage=stage))

    @app.put("/lb/projects/<name>/changes/<id>")
    @document_request(SharedChangeDecision)
    @document_response(SharedChangeResponse)
    @document_errors(403)
    async def decide_shared_change(name: str, id: str) -> Response:
        """Make such a change final, or undo it. Responds without waiting for the result."""
        body = parse_json_object(await request.body, example='{"failure": ""}')
        decision = validate_fields(SharedChangeDecision, body)

        await control.run(control.config.decide_shared_change(_check_name(name), id, decision.failure))
        return success_response(SharedChangeState(stage=control.manager.find_shared_stage(name, id)))

    @app.get("/lb/env")
    @document_response(VariablesResponse)
    async def variables() -> Response:
        """List the names of the current version's variables, and where each came from."""
        service = current_service()
        version = service.desired.current_version
        if version is None:
            return success_response(VariableList(variables=[]))

        listed = list_variables(version, service.configured_spec, current_controller().env_sources)
        return success_response(VariableList(variables=listed))


def _check_client() -> None:
    """Refuse a command line from before 2.0. It decides from the plan what to ask, and would misread it."""
    if RELEASE_HEADER not in request.headers:
        raise BadRequestError(
            f"this server runs release {__version__}, and the command line is from before 2.0; install the "
            "server's release on this machine",
            code=ErrorCode.UNSUPPORTED_BY_SERVER,
        )


def _check_name(name: str) -> str:
    if not _PROJECT_NAME.fullmatch(name):
        raise BadRequestError(
            "a project name must be at most 63 lowercase letters, digits, hyphens, underscores and dots",
            code=ErrorCode.INVALID_PARAMETER,
        )
    return name
