"""The endpoints `/lb/run` and `/lb/jobs`, which run commands in the current version and report on jobs.

An attached command uses plain requests: one streams its output, and others carry its input. Every request
that affects a command is a POST or DELETE, so it passes the same checks as a deployment, on every kind of
connection and through a standby.
"""

import os
import re
import shlex
import signal
from typing import Annotated, TypeVar

import structlog
from pydantic import BaseModel, BeforeValidator, ConfigDict, Field
from quart import Quart, Response, request
from quart_schema import document_querystring, document_request, document_response, hide

from loadbalancer.admin.auth.token_auth import AdminAuth
from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.admin.common.response_schemas import document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.jobs import JobDetails, JobList, JobState
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.values.validators import is_valid_text
from loadbalancer.errors import BadRequestError, UnknownJobError
from loadbalancer.fleet.model.job_streams import Attachment, TerminalSize
from loadbalancer.platform.deploy.request import parse_env
from loadbalancer.platform.endpoints.context import current_service
from loadbalancer.platform.endpoints.run_session import RunSession
from loadbalancer.platform.endpoints.serializers import serialize_started_job
from loadbalancer.platform.jobs.runner import Job, JobKind, JobRequest
from loadbalancer.util.tasks import BackgroundTasks
from loadbalancer.util.waiting import wait_for_first

ModelT = TypeVar("ModelT", bound=BaseModel)

MAX_TIMEOUT_SECONDS = 365 * 86_400

END_OF_FILE = b"\x04"
"""Ctrl-D, with which input ends on a terminal."""

log = structlog.get_logger(__name__)


class _StrictModel(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class StartJobRequest(_StrictModel):
    """A command to run in the current version."""

    command: list[str] = Field(min_length=1, repr=False, description="the program and its arguments")
    timeout: float | None = Field(
        None, gt=0, le=MAX_TIMEOUT_SECONDS, description="seconds after which the command is stopped"
    )
    env: Annotated[dict[str, str], BeforeValidator(parse_env)] = Field(
        default_factory=dict, repr=False, description="variables that add to and override the version's"
    )


class _Terminal(_StrictModel):
    rows: int = Field(ge=1, le=0xFFFF)
    columns: int = Field(ge=1, le=0xFFFF)


class _RunRequest(StartJobRequest):
    replica: str | None = Field(None, max_length=255)
    """For `exec`, the argument of `ReplicaPool.find_exec_instance`."""
    input: bool = False
    terminal: _Terminal | None = None
    term: str = Field("xterm", pattern=r"^[A-Za-z0-9_.+-]{1,64}$")


class _ControlRequest(_StrictModel):
    received: int = Field(0, ge=0)
    terminal: _Terminal | None = None
    interrupt: bool = False


class JobQuery(BaseModel):
    """Selects the lines of a job's output."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    offset: Annotated[QueryInt, Field(ge=0)] = Field(0, description="number of lines to skip")


JobResponse = make_response_type("JobResponse", JobState, "The state of a job.")


JobDetailsResponse = make_response_type(
    "JobDetailsResponse", JobDetails, "The state and the output of a job."
)


JobsResponse = make_response_type(
    "JobsResponse", JobList, "The running and the most recent jobs, oldest first."
)


def add_job_endpoints(app: Quart, auth: AdminAuth) -> None:

    @app.post("/lb/jobs")
    @document_request(StartJobRequest)
    @document_response(JobResponse, 202)
    @document_errors(403, 409)
    async def start_job() -> Response:
        """Run a command in the current version, in the background. Responds once it has started."""
        job = _start(await _parse_body(StartJobRequest), None, auth.identify_sender().client, "detached")
        await _wait_until_started(job)
        return success_response(serialize_started_job(job), 202)

    @app.get("/lb/jobs")
    @document_response(JobsResponse)
    async def list_jobs() -> Response:
        """List the running and the most recent jobs."""
        return success_response(JobList(jobs=await current_service().job_history.list_jobs()))

    @app.get("/lb/jobs/<id>")
    @document_querystring(JobQuery)
    @document_response(JobDetailsResponse)
    @document_errors(404)
    async def get_job(id: str) -> Response:
        """Get the state and the output of a job."""
        message = "offset must be a number of lines, not {value}"
        query = parse_query(JobQuery, dict.fromkeys(("int_parsing", "greater_than_equal"), message))
        if (found := await current_service().job_history.read_job(id, query.offset)) is None:
            raise _make_unknown_job_error(id)
        state, output = found
        return success_response(JobDetails(**state, output=output))

    @app.delete("/lb/jobs/<id>")
    @document_response(JobResponse)
    @document_errors(403, 404)
    async def stop_job(id: str) -> Response:
        """Stop a job. Responds once it has exited."""
        service = current_service()
        if (job := service.jobs.find(id)) is not None:
            job.cancel()
            await job.wait()
        if (state := await service.job_history.find(id)) is None:
            raise _make_unknown_job_error(id)
        return success_response(state)

    _add_run_endpoints(app, auth)


def _add_run_endpoints(app: Quart, auth: AdminAuth) -> None:
    """Register the routes that `loadbalancer run` uses (see `fleet.model.job_streams`)."""
    sessions: dict[Job, RunSession] = {}
    relays = BackgroundTasks()

    def find_session(id: str) -> RunSession:
        if (session := sessions.get(_find_job(id))) is None:
            raise UnknownJobError(f"no client is attached to the job '{id}'")
        return session

    @app.post("/lb/run")
    @hide
    async def run() -> Response:
        parsed = await _parse_body(_RunRequest)
        terminal = TerminalSize(**dict(parsed.terminal)) if parsed.terminal else None
        attachment = Attachment(terminal, parsed.term, parsed.input)
        job = _start(
            parsed, attachment, auth.identify_sender().client, "terminal" if terminal else "attached"
        )

        try:
            await _wait_until_started(job)
        except BaseException:
            job.cancel()
            raise

        session = sessions[job] = RunSession(job)
        relays.start(session.relay(), "job output").add_done_callback(lambda _: sessions.pop(job))
        if session.streams is not None and not (parsed.input or terminal):
            await session.streams.close_input()

        headers = {"X-Accel-Buffering": "no"}
        return Response(session.stream(), content_type="application/octet-stream", headers=headers)

    @app.post("/lb/run/<id>/input")
    @hide
    async def write_input(id: str) -> Response:
        session, data = find_session(id), await request.body
        request.body.clear()  # Only the garbage collector frees a request, and hundreds would add up.
        if session.streams is not None and session.attachment is not None:
            if data or session.attachment.terminal:
                await session.streams.write(data or END_OF_FILE)
            else:
                await session.streams.close_input()
        return success_response("written")

    @app.post("/lb/run/<id>/control")
    @hide
    async def control(id: str) -> Response:
        parsed, session = await _parse_body(_ControlRequest), find_session(id)
        session.acknowledge(parsed.received)
        is_interactive = session.attachment is not None and session.attachment.is_interactive
        if session.streams is not None and (is_interactive or current_service().jobs.can_attach):
            if parsed.terminal:
                await session.streams.resize(TerminalSize(**dict(parsed.terminal)))
            if parsed.interrupt:
                await session.streams.send_signal(signal.SIGINT)
        elif parsed.interrupt:
            session.job.cancel()
        return success_response("received")


def _start(parsed: StartJobRequest, attachment: Attachment | None, client: str, mode: str) -> Job:
    argv = parsed.command
    if not argv[0] or not all(map(is_valid_text, argv)):
        raise BadRequestError(
            "command must name a program, in valid UTF-8 without NUL characters",
            code=ErrorCode.INVALID_PARAMETER,
        )

    # Arguments may be secrets. So may a first word that is really an assignment or a whole command line.
    program = os.path.basename(argv[0]) if re.fullmatch(r"[\w./+-]{1,200}", argv[0]) else ""

    service = current_service()
    runs_in = None
    if isinstance(parsed, _RunRequest) and parsed.replica is not None:
        runs_in = service.find_exec_instance(parsed.replica)
    job = service.start_job(
        JobRequest(JobKind.RUN, shlex.join(argv), parsed.timeout, attachment=attachment, runs_in=runs_in),
        parsed.env,
    )

    log.info(
        "command requested", code=LogCode.RUN_REQUESTED, job=job.id, client=client, program=program, mode=mode
    )
    return job


async def _wait_until_started(job: Job) -> None:
    await wait_for_first(job.started, job.finished)
    if job.result is not None and (error := job.result.error) is not None:
        if error.status == 500:  # That status would log the message, which may quote the arguments.
            raise BadRequestError(str(error), code=error.code)
        raise error


def _find_job(id: str) -> Job:
    if (job := current_service().jobs.find(id)) is None:
        raise _make_unknown_job_error(id)
    return job


def _make_unknown_job_error(id: str) -> UnknownJobError:
    return UnknownJobError(f"there is no job '{id}'; only recent jobs are listed")


async def _parse_body(model: type[ModelT]) -> ModelT:
    fields = parse_json_object(await request.body, example='{"command": ["python", "manage.py", "check"]}')
    return validate_fields(model, fields)
