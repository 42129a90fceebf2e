"""The endpoints `/rep`, `/add` and `/rm`, and the endpoints under `/lb/` that list and change replicas.

Each handler parses the request, calls the pool, and responds with the list of replicas. The `document_…`
decorators only describe it for `/lb/openapi.json`.
"""

from typing import Any

from quart import Blueprint, Response, request
from quart_schema import document_querystring, document_request, document_response, hide
from werkzeug.exceptions import MethodNotAllowed

from loadbalancer.admin.common.add_remove_requests import AddRemoveReplicasRequest, parse_membership_request
from loadbalancer.admin.common.response_schemas import (
    FleetStateResponse,
    MembersResponse,
    ScalingResponse,
    document_errors,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import current_pool
from loadbalancer.api.replicas import MemberList

replica_routes = Blueprint("replicas", __name__)


@replica_routes.get("/rep")
@document_response(MembersResponse)
async def rep() -> Response:
    """List the replicas."""
    return _respond_with_members(await current_pool().members())


@replica_routes.route("/add", methods=["POST", "GET"])
@document_request(AddRemoveReplicasRequest)
@document_querystring(AddRemoveReplicasRequest)
@document_response(MembersResponse)
@document_errors(403, 409)
async def add() -> Response:
    """Add replicas. Responds once they are in rotation."""
    change = await _read_membership_request(TOO_MANY_TO_ADD_MESSAGE)
    return _respond_with_members(await current_pool().add(change.n, change.hostnames))


@replica_routes.route("/rm", methods=["DELETE", "GET"])
@document_request(AddRemoveReplicasRequest)
@document_querystring(AddRemoveReplicasRequest)
@document_response(MembersResponse)
@document_errors(403)
async def rm() -> Response:
    """Remove replicas. Responds once they have drained and stopped."""
    change = await _read_membership_request(TOO_MANY_TO_REMOVE_MESSAGE)
    return _respond_with_members(await current_pool().remove(change.n, change.hostnames))


TOO_MANY_TO_ADD_MESSAGE = "Length of hostname list is more than newly added instances"
TOO_MANY_TO_REMOVE_MESSAGE = "Length of hostname list is more than removable instances"


async def _read_membership_request(too_many_names: str) -> AddRemoveReplicasRequest:
    # Quart adds HEAD to each GET route, but a client that only looks must change nothing.
    if request.method == "HEAD":
        raise MethodNotAllowed(["GET", "POST" if request.path.endswith("add") else "DELETE"])

    body: bytes = await request.body
    return parse_membership_request(
        body, request.query_string.decode("latin-1"), too_many_names=too_many_names
    )


def _respond_with_members(hostnames: list[str]) -> Response:
    return success_response(MemberList(N=len(hostnames), replicas=hostnames))


# These aliases remain available when `--admin-paths` leaves the short paths to the replicas.


@replica_routes.get("/lb/rep")
@hide
async def lb_rep() -> Response:
    return await rep()


@replica_routes.route("/lb/add", methods=["POST", "GET"])
@hide
async def lb_add() -> Any:
    return await add()


@replica_routes.route("/lb/rm", methods=["DELETE", "GET"])
@hide
async def lb_rm() -> Any:
    return await rm()


# The dashboard's routes are under `/lb/`, because the browser sends the session cookie only to that prefix.


@replica_routes.post("/lb/replicas")
@document_request(AddRemoveReplicasRequest)
@document_response(MembersResponse)
@document_errors(403, 409)
async def add_replicas() -> Any:
    """Add replicas. Equivalent to `/add`."""
    return await add()


@replica_routes.delete("/lb/replicas")
@document_request(AddRemoveReplicasRequest)
@document_response(MembersResponse)
@document_errors(403)
async def remove_replicas() -> Any:
    """Remove replicas. Equivalent to `/rm`."""
    return await rm()


@replica_routes.get("/lb/replicas")
@document_response(FleetStateResponse)
async def replicas() -> Response:
    """Get the state of every replica."""
    return success_response(await current_pool().describe())


@replica_routes.get("/lb/scaling")
@document_response(ScalingResponse)
async def scaling() -> Response:
    """Get the load, the replica count that it requires, and the reason for the last scaling action."""
    return success_response(current_pool().autoscaler.describe())
