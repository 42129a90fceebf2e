"""The endpoints that list and scale the process types of a service, and change their replicas.

Each change is checked in its turn, because an earlier command may add or remove the replicas in question.
"""

from collections.abc import Awaitable, Callable, Sequence

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from quart import Quart, Response, request
from quart_schema import document_querystring, document_request, document_response

from loadbalancer.admin.common.add_remove_requests import AddRemoveReplicasRequest, parse_membership_request
from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.response_schemas import MembersResponse, document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import (
    check_saved,
    current_pool,
)
from loadbalancer.admin.common.validation import code_for, format_validation_error
from loadbalancer.admin.endpoints.replicas import TOO_MANY_TO_ADD_MESSAGE, TOO_MANY_TO_REMOVE_MESSAGE
from loadbalancer.api.findings import Finding, list_costs, to_notes
from loadbalancer.api.replicas import MemberList, ProcessList
from loadbalancer.config.service_spec import WEB
from loadbalancer.errors import BadRequestError
from loadbalancer.fleet.command_queue import CommandKind, PoolCommand
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.consent import PlanQuery, read_query, respond_with_plan
from loadbalancer.platform.endpoints.context import current_controller
from loadbalancer.platform.plan.change import ChangeRequest, ReplicaChange, Trigger
from loadbalancer.platform.plan.checks.consent import require_consent
from loadbalancer.platform.plan.forecast import forecast_removal, forecast_restart

MAX_REPLICAS = 1000


ProcessesResponse = make_response_type(
    "ProcessesResponse", ProcessList, "The process types of a service and their replicas."
)


class ScaleRequest(BaseModel):
    """A request to set the replica count of a process type."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    replicas: int = Field(ge=0, le=MAX_REPLICAS, strict=True, description="the desired number of replicas")


class RestartQuery(PlanQuery):
    """How a replica restarts."""

    fresh: bool = Field(False, description="start a new container, and keep the old one with its files")


_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected replicas",
    "missing": "replicas is missing",
    **dict.fromkeys(
        ("int_type", "greater_than_equal", "less_than_equal"),
        f"replicas must be a whole number from 0 to {MAX_REPLICAS}, not {{value}}",
    ),
}


def _list_hostnames(process: str) -> list[str]:
    return [replica.hostname for replica in current_pool().replica_set.select(process) if replica.is_member]


async def _forecast(trigger: Trigger, change: ReplicaChange) -> list[str]:
    replica_set = current_pool().replica_set
    if trigger is not Trigger.RESTART:
        return forecast_removal(replica_set, change.hostnames)

    for replica in replica_set.all_members():
        if replica.hostname in change.hostnames and (serving := replica.serving_instance) is not None:
            is_in_place = serving.is_compose or await serving.detect_data()
            return forecast_restart(replica_set, replica, is_in_place=is_in_place)
    return []


def add_process_endpoints(app: Quart, control: Control) -> None:

    async def plan_and_run(
        trigger: Trigger,
        command: PoolCommand,
        describe: Callable[[], ReplicaChange],
        run: Callable[[Sequence[Finding]], Awaitable[Response]],
        query_type: type[PlanQuery] = PlanQuery,
    ) -> Response:
        """Respond with the plan of a command, or `run` it with its findings if the request consents."""
        query = read_query(query_type)

        async def plan(change: ReplicaChange) -> Sequence[Finding]:
            request = ChangeRequest(trigger, replicas={current_controller().published.name: change})
            return (await control.planner.plan(request)).findings

        async def run_with_consent() -> Response:
            # Health decides which replicas a lower count removes, and may change during an inspection.
            planned = None
            while planned != (change := describe()):
                planned, findings = change, await plan(change)

            require_consent(findings, query.consent)
            leaving = [
                instance.id
                for replica in current_pool().replica_set.all_members()
                for instance in replica.instances
                if replica.hostname in change.hostnames
            ]

            response = await run(findings)
            if trigger is Trigger.SCALE and list_costs(findings):
                await current_controller().backend.accept_loss(leaving)
            return response

        if query.check:
            change = describe()
            return respond_with_plan(await plan(change), await _forecast(trigger, change))
        return await current_pool().run_command(command, run_with_consent)

    @app.get("/lb/processes")
    @document_response(ProcessesResponse)
    async def processes() -> Response:
        """List the process types with their replicas."""
        result: ProcessList = {"processes": current_pool().describe_processes()}
        return success_response(result)

    @app.post("/lb/processes/<name>/scale")
    @document_querystring(PlanQuery)
    @document_request(ScaleRequest)
    @document_response(ProcessesResponse)
    @document_errors(403, 409)
    async def scale_process(name: str) -> Response:
        """Set the replica count of a process type. Responds once the replicas are up or have stopped."""
        fields = parse_json_object(await request.body, example='{"replicas": 2}')
        try:
            count = ScaleRequest.model_validate(fields).replicas
        except ValidationError as error:
            raise BadRequestError(
                format_validation_error(error.errors(), _ERROR_MESSAGES), code=code_for(error.errors())
            ) from None

        def describe() -> ReplicaChange:
            hostnames = _list_hostnames(name)
            leaving = (
                current_pool().list_leaving(len(hostnames) - count) if name == WEB else hostnames[count:]
            )
            return ReplicaChange(leaving, {name: count})

        async def scale(findings: Sequence[Finding]) -> Response:
            result: ProcessList = {"processes": await current_pool().scale(name, count)}
            check_saved("the new replica count")

            if findings:
                result["notes"] = to_notes(findings)
            return success_response(result)

        command = PoolCommand(f"scale {name}", CommandKind.EXCLUSIVE, name)
        return await plan_and_run(Trigger.SCALE, command, describe, scale)

    @app.post("/lb/replicas/<hostname>/restart")
    @document_querystring(RestartQuery)
    @document_response(MembersResponse)
    @document_errors(403, 409)
    async def restart_replica(hostname: str) -> Response:
        """Replace a replica with a new one of the same version. Responds once that is in rotation."""
        pool = current_pool()

        async def restart(_findings: Sequence[Finding]) -> Response:
            await pool.restart(hostname, fresh=read_query(RestartQuery).fresh)
            members = await pool.members()

            result = MemberList(N=len(members), replicas=members)
            if any(
                worker.hostname == hostname and worker.is_finishing_job for worker in pool.replica_set.workers
            ):
                result["is_finishing_job"] = True
            if any(
                instance.is_reused and instance.identity.hostname == hostname
                for instance in pool.replica_set.list_instances()
            ):
                result["is_reused"] = True
            return success_response(result)

        command = pool.describe_restart(hostname)
        return await plan_and_run(
            Trigger.RESTART, command, lambda: ReplicaChange([hostname]), restart, RestartQuery
        )

    @app.post("/lb/replicas/add")
    @document_querystring(PlanQuery)
    @document_request(AddRemoveReplicasRequest)
    @document_response(MembersResponse)
    @document_errors(403, 409)
    async def add_with_consent() -> Response:
        """Add replicas. Unlike `/add`, it needs consent if they would lack the site's data."""
        change = parse_membership_request(await request.body, "", too_many_names=TOO_MANY_TO_ADD_MESSAGE)

        def describe() -> ReplicaChange:
            return ReplicaChange([], {WEB: len(_list_hostnames(WEB)) + change.n})

        async def add(_findings: Sequence[Finding]) -> Response:
            members = await current_pool().add(change.n, change.hostnames)
            return success_response(MemberList(N=len(members), replicas=members))

        command = PoolCommand(
            f"add {change.n}", CommandKind.START, hostnames=change.hostnames, additions=change.n
        )
        return await plan_and_run(Trigger.SCALE, command, describe, add)

    @app.post("/lb/replicas/remove")
    @document_querystring(PlanQuery)
    @document_request(AddRemoveReplicasRequest)
    @document_response(MembersResponse)
    @document_errors(403, 409)
    async def remove_with_consent() -> Response:
        """Remove replicas. Unlike `/rm`, it needs consent if data would leave the site."""
        change = parse_membership_request(await request.body, "", too_many_names=TOO_MANY_TO_REMOVE_MESSAGE)

        def describe() -> ReplicaChange:
            return ReplicaChange(current_pool().list_leaving(change.n, change.hostnames))

        async def remove(_findings: Sequence[Finding]) -> Response:
            members = await current_pool().remove(change.n, change.hostnames)
            return success_response(MemberList(N=len(members), replicas=members))

        command = PoolCommand(f"remove {change.n}", CommandKind.REMOVE)
        return await plan_and_run(Trigger.SCALE, command, describe, remove)
