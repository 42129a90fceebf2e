"""The endpoints `/lb/deploy` and `/lb/versions`, with their request models and validation messages."""

from collections.abc import Sequence
from hashlib import sha256

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from quart import Quart, Response, request
from quart_schema import document_querystring, document_request, document_response

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.admin.common.response_schemas import (
    DeploymentResponse,
    VersionsResponse,
    document_errors,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.validation import code_for, format_validation_error
from loadbalancer.admin.idempotency import KEY_HEADER, fingerprint_request
from loadbalancer.api.commands import Command, Message
from loadbalancer.api.deployments import DeploymentSchema, LastChangeSummary, VersionList
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding
from loadbalancer.config.options.uploaded import (
    MAX_COMMIT_SUBJECT_LENGTH,
)
from loadbalancer.errors import BadRequestError, UnknownDeploymentError
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.control.dependencies import list_stale_dependents, observe_dependencies
from loadbalancer.platform.control.unsafe_entries import refuse_unsafe_deployment
from loadbalancer.platform.deploy.history import serialize_deployment
from loadbalancer.platform.deploy.request import MAX_BAKE_SECONDS, DeploymentRequest
from loadbalancer.platform.deploy.rollback_note import describe_rollback_effects
from loadbalancer.platform.deploy.verdict.decision import Promote, Wait
from loadbalancer.platform.endpoints.consent import PlanQuery, PlanResponse, read_query, respond_with_plan
from loadbalancer.platform.endpoints.context import current_controller, current_service
from loadbalancer.platform.plan.change import ChangeRequest, Target, Trigger
from loadbalancer.platform.plan.checks.consent import require_consent
from loadbalancer.platform.plan.forecast import forecast_switch
from loadbalancer.platform.state.rollback import (
    ChangeResult,
    LastChange,
    RollbackRequest,
    find_default_target,
    find_last_change,
)
from loadbalancer.platform.status.remedies import explain_failure

_SECONDS_FORMAT = f"a number of seconds above 0, and at most {MAX_BAKE_SECONDS:.0f}"
_FIELD_FORMATS = {
    "image_id": "an image id, sha256:…",
    "folder": "the name of a folder uploaded by `deploy --folder`",
    "commit": "a Git commit id in hexadecimal, optionally followed by -dirty",
    "commit_subject": f"a string of at most {MAX_COMMIT_SUBJECT_LENGTH} characters",
    "version": "a version number",
    "start_timeout": _SECONDS_FORMAT,
    "before_timeout": _SECONDS_FORMAT,
    "batch": "an integer from 1 to 1000",
    "canary": "an integer from 1 to 100",
    "bake": f"a number of seconds from 0 to {MAX_BAKE_SECONDS:.0f}",
}
_FIELD_NAMES = ", ".join(DeploymentRequest.model_fields)
_ERROR_MESSAGES = {
    "extra_forbidden": f"unknown parameter '{{field}}'; expected: {_FIELD_NAMES}",
    "string_type": "{field} must be a string, not {value}",
    "string_unicode": "{value} is not valid Unicode",
}


def parse_deploy_request(body: bytes) -> DeploymentRequest:
    """Parse and validate the JSON body of a deployment request. An empty body requests no changes.

    Raises:
        BadRequestError: The request is invalid. The message names the offending value.
    """
    fields = parse_json_object(body, example='{"image": "shop:2"}') if body.strip() else {}
    provided = {name: value for name, value in fields.items() if value is not None}
    try:
        parsed = DeploymentRequest.model_validate(provided)
    except ValidationError as error:
        raise BadRequestError(_format_deploy_error(error), code=code_for(error.errors())) from None

    if parsed.version is not None and len(provided) > 1:
        raise BadRequestError(
            "version restores an earlier version unchanged, so it cannot be combined with other fields",
            code=ErrorCode.CONFLICTING_PARAMETERS,
        )
    if parsed.image_id is not None and parsed.image is None:
        raise BadRequestError(
            "image_id requires image; pass the image name too",
            code=ErrorCode.MISSING_PARAMETER,
        )
    if parsed.commit_subject is not None and parsed.commit is None:
        raise BadRequestError(
            "commit_subject requires commit; pass the commit's hash too", code=ErrorCode.MISSING_PARAMETER
        )
    return parsed


def _format_deploy_error(error: ValidationError) -> str:
    errors = error.errors()
    unknown = next((detail for detail in errors if detail["type"] == "extra_forbidden"), None)
    field = str(errors[0]["loc"][0]) if errors[0]["loc"] else ""
    if unknown is None and field in _FIELD_FORMATS:
        return f"{field} must be {_FIELD_FORMATS[field]}"
    return format_validation_error(errors, _ERROR_MESSAGES)


class RollbackQuery(PlanQuery):
    """The rollback target."""

    version: QueryInt | None = Field(None, description="version number; default: the previous version")


class DeploymentQuery(BaseModel):
    """Selects a deployment; by default the latest."""

    model_config = ConfigDict(frozen=True)

    id: QueryInt | None = Field(None, description="id of the deployment")
    key: str = Field("", description="`Idempotency-Key` of the request that started it or rolled it back")


def _hash_key(key: str) -> str:
    """Hash an idempotency key, so that the stored value has a fixed size. An empty key stays empty."""
    return sha256(key.encode(errors="replace")).hexdigest()[:32] if key else ""


async def read_idempotency_key() -> str:
    """Return `KEY_HASH:REQUEST_HASH` for the current request, or an empty string if it has no
    `Idempotency-Key` header.

    `Deployment.keys` stores idempotency keys in this form.
    """
    key = _hash_key(request.headers.get(KEY_HEADER, ""))
    return f"{key}:{(await fingerprint_request()).hex()[:16]}" if key else ""


def _add_dependents(state: DeploymentSchema, control: Control) -> DeploymentSchema:
    """Say in the state of a finished deployment which services may need a restart because of it."""
    record = current_service().desired.find_by_id(state["id"])
    if record is None or record.get_outcome() == "pending" or state.get("keeps_replicas"):
        return state

    if names := list_stale_dependents(control.controllers, current_controller().published.name, record):
        state["dependents"] = names
    return state


def _mark_waiting(state: DeploymentSchema, control: Control) -> DeploymentSchema:
    """Say in the state of a deployment whether another service or a WebSocket holds it up."""
    if state["state"] not in ("replacing", "baking"):
        return state

    dependencies = observe_dependencies(control.controllers, current_controller().published.name)
    has_started = state["state"] == "baking" or "checks" in state
    lacks_dependency = not has_started and not all(dependency.is_healthy for dependency in dependencies)
    if lacks_dependency or current_service().rollouts.is_waiting_for_group:
        state["waits_for_others"] = True

    run = current_service().rollouts.run
    if run is not None and state.get("baked") and run.awaits_websockets:
        state["waits_for_websockets"] = True
    return state


def _add_evidence(state: DeploymentSchema) -> None:
    """Say in the state of a deployment what it has seen of the new version, if it monitors or doubts it."""
    if (machine := current_service().rollouts.state_machines.get(state["id"])) is None:
        return
    is_monitored = machine.rollout.bake and not machine.rollout.is_cold_start
    if not (machine.doubt or (is_monitored and state.get("cause") != "manual")):
        return

    outcomes, verdict = machine.evidence.new, machine.verdict
    state["evidence"] = {"requests": outcomes.total, "failures": outcomes.failures}
    if outcomes.client_errors:
        state["evidence"]["client_errors"] = outcomes.client_errors
    if isinstance(verdict, Wait) and verdict.reason and state["state"] in ("replacing", "baking"):
        state["evidence"]["wait_reason"] = verdict.reason
    if isinstance(verdict, Promote) and verdict.warning and state["state"] == "done":
        state["evidence"]["warning"] = verdict.warning


def _respond_with_deployment(state: DeploymentSchema, status: int = 200) -> Response:
    _add_evidence(state)
    if state["from"] is not None and current_controller().lacks_route:
        state["lacks_route"] = True
    if state["reason"]:
        state["problem"] = explain_failure(state["reason"]).as_dict()
    return success_response(state, status)


def _plan_deployment(parsed: DeploymentRequest) -> Target:
    """Return where a deployment that has not begun takes the service, or raise its error."""
    service = current_service()
    planned = service.deployer.plan_deploy(service.desired, parsed)
    return Target(service.desired.current_version, planned.get_version(planned.deployments[-1].new))


async def _check_deployment(control: Control, parsed: DeploymentRequest, target: Target) -> Sequence[Finding]:
    targets = {current_controller().published.name: target}
    change = ChangeRequest(Trigger.DEPLOY, targets=targets, has_before=bool(parsed.before))
    return (await control.planner.plan(change)).findings


def _forecast_rollback(rollback: RollbackRequest) -> list[str]:
    service = current_service()
    planned = service.plan_rollback(rollback)
    if (record := planned.in_progress) is None:
        return []

    target = planned.find_version(record.target)
    effects = describe_rollback_effects(planned, record)
    return forecast_switch(service.pool.replica_set, target) + ([effects] if effects else [])


def add_deployment_endpoints(app: Quart, control: Control) -> None:

    async def start_rollback(to: int | None, query: PlanQuery) -> Response:
        name, service = current_controller().published.name, current_service()
        rollback = control.rollbacks.make_request(name, to, await read_idempotency_key())
        service.pool.replica_set.check_not_closing()

        findings = await control.rollbacks.check_alone(name, rollback, is_dry_run=query.check)
        if query.check:
            return respond_with_plan(findings, _forecast_rollback(rollback))

        require_consent(findings, query.consent)
        service.accepted_loss.record(query.consent)
        return _respond_with_deployment((await service.deployer.roll_back(rollback)).as_dict(), 202)

    @app.post("/lb/deploy")
    @document_querystring(PlanQuery)
    @document_request(DeploymentRequest)
    @document_response(PlanResponse)
    @document_response(DeploymentResponse, 202)
    @document_errors(403, 409)
    async def deploy() -> Response:
        """Start a rolling deployment of a new version. Responds without waiting for it to finish."""
        parsed, query = parse_deploy_request(await request.body), read_query(PlanQuery)
        if parsed.version is not None:
            return await start_rollback(parsed.version, query)

        refuse_unsafe_deployment(
            current_controller(), control.desired, control.find_config_file(), control.context.warnings
        )
        if query.check:
            target = _plan_deployment(parsed)
            forecast = forecast_switch(current_service().pool.replica_set, target.version)
            return respond_with_plan(await _check_deployment(control, parsed, target), forecast)

        service, key = current_service(), await read_idempotency_key()
        if not service.desired.is_retry(key):
            require_consent(await _check_deployment(control, parsed, _plan_deployment(parsed)), query.consent)
            control.manager.record_consent([current_controller().published.name], query.consent)
            service.accepted_loss.record(query.consent)
        return _respond_with_deployment((await service.deployer.deploy(parsed, key)).as_dict(), 202)

    @app.get("/lb/deploy")
    @document_querystring(DeploymentQuery)
    @document_response(DeploymentResponse)
    @document_errors(404)
    async def deployment() -> Response:
        """Get the latest or a given deployment, or the later deployment that includes its changes."""
        query = parse_query(DeploymentQuery, {"int_parsing": "id must be a deployment number, not {value}"})
        service, key = current_service(), _hash_key(query.key)
        if query.id is None and not key:
            state = service.deployer.describe().as_dict()
            return _respond_with_deployment(_mark_waiting(_add_dependents(state, control), control))

        service.pool.replica_set.check_open()
        record = service.desired.find_by_key(key) or service.desired.find_by_id(query.id)
        if record is None:
            command = Command("versions", service=service.name)
            raise UnknownDeploymentError(
                Message(
                    "no such deployment is recorded; to see which version is running, run `", command, "`"
                )
            )

        state = service.deployer.describe(record).as_dict()
        state["outcome"] = record.get_outcome(key)
        return _respond_with_deployment(_mark_waiting(_add_dependents(state, control), control))

    @app.delete("/lb/deploy")
    @document_querystring(RollbackQuery)
    @document_response(PlanResponse)
    @document_response(DeploymentResponse, 202)
    @document_errors(403, 409)
    async def roll_back() -> Response:
        """Start a rollback of this service alone. Responds without waiting for it to finish."""
        query = read_query(RollbackQuery, int_parsing="{field} must be a version number, not {value}")
        return await start_rollback(query.version, query)

    @app.get("/lb/versions")
    @document_response(VersionsResponse)
    async def versions() -> Response:
        """List the versions that are running or available for a rollback, and the recent deployments."""
        service = current_service()
        drift = await service.find_drift()
        has_local_images = current_controller().published.settings.effective_backend() == "docker"
        lost = await service.history.list_lost_versions(has_local_images=has_local_images)

        known = service.history.list_versions()
        return success_response(
            VersionList(
                versions=known,
                lost=[version["version"] for version in known if version["version"] in lost],
                deployments=[
                    serialize_deployment(record) for record in reversed(service.desired.deployments)
                ],
                current=service.desired.current,
                rollback_target=find_default_target(service.desired),
                last_change=_serialize_last_change(find_last_change(service.desired)),
                last_successful_change=_serialize_last_change(
                    find_last_change(service.desired, skips_failed=True)
                ),
                drift=drift,
                project=current_controller().project or None,
                destination=control.desired.destinations.get(current_controller().published.name, ""),
                held_controls=service.desired.list_kept_controls(),
            )
        )


def _serialize_last_change(change: LastChange) -> LastChangeSummary:
    is_reversible = change.result in (ChangeResult.DEPLOYING, ChangeResult.DEPLOYED)
    has_stayed = is_reversible and change.is_kept_despite_failure
    return LastChangeSummary(
        id=change.group or None,
        started_at=change.started_at.timestamp() if change.started_at else None,
        has_failed=has_stayed or change.result is ChangeResult.FAILED,
        is_reversible=is_reversible,
        is_deploying=change.result is ChangeResult.DEPLOYING,
        deployment=change.deployment.id if change.deployment else None,
        keys=list(change.keys),
    )
