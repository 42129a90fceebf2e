"""The endpoint `/lb/logs`, which streams the output of the replicas and jobs as plain text."""

import re
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response
from quart_schema import document_querystring

from loadbalancer.admin.auth.guests import is_guest
from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError, UnknownReplicaError
from loadbalancer.fleet.model.external import check_own_replicas
from loadbalancer.fleet.model.inspector import Lines
from loadbalancer.fleet.model.output_feed import NANOSECONDS_PER_SECOND
from loadbalancer.platform.endpoints.context import current_service
from loadbalancer.platform.jobs.runner import JobKind
from loadbalancer.platform.logs.chunks import OutputFilter, OutputKind
from loadbalancer.platform.service.core import Service
from loadbalancer.util.clock_and_random import wall_time

MAX_TAIL_LINES = 1000
DEFAULT_TAIL_LINES = 100

_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_DURATION_PART = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)([smhd])")
_MAX_NANOSECONDS = 2**63 - 1

TailCount = Annotated[QueryInt, Field(ge=0, le=MAX_TAIL_LINES)]


class LogsQuery(BaseModel):
    """Query parameters of `/lb/logs`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    hostname: str | None = Field(None, description="hostname of a replica, or ID of a cron run; default: all")
    process: str | None = Field(None, description="process type, such as web; default: all types")
    tail: TailCount = Field(
        DEFAULT_TAIL_LINES,
        description="number of recent lines per replica; with since or version, all by default",
    )
    since: str | None = Field(
        None, description="oldest output to show: an age such as 2h30m, or an RFC 3339 time"
    )
    version: int | None = Field(
        None, ge=1, le=10**9, description="number of the version; default: all versions"
    )
    timestamps: bool = Field(False, description="put the time before each line")
    follow: bool = Field(False, description="keep streaming new lines")
    heartbeats: bool = Field(False, description="include lines about heartbeats")


_NUMBER_MESSAGE = f"{{field}} cannot be {{value}}; tail is 0 to {MAX_TAIL_LINES}, and version is 1 or more"
_ERROR_MESSAGES = {
    "extra_forbidden": f"unknown parameter '{{field}}'; expected one of {', '.join(LogsQuery.model_fields)}",
    "bool_parsing": "{field} must be true or false, not {value}",
    **dict.fromkeys(
        ("int_parsing", "greater_than_equal", "less_than_equal", "int_from_float"), _NUMBER_MESSAGE
    ),
}


def add_log_endpoints(app: Quart) -> None:

    @app.get("/lb/logs")
    @document_querystring(LogsQuery)
    async def logs() -> Response:
        """Get the output of the replicas and jobs, past and present. Each line starts with the hostname."""
        query = parse_query(LogsQuery, _ERROR_MESSAGES)
        service = current_service()
        check_own_replicas(service.pool.version, "reading logs")

        output = service.log_reader
        since = 0 if query.since is None else parse_since(query.since, wall_time())
        selection = OutputFilter(
            query.hostname,
            query.process,
            query.version,
            since=max(since, _find_first_version_time(service)) if is_guest() else since,
            kinds=(OutputKind.REGULAR, OutputKind.HEARTBEAT) if query.heartbeats else (OutputKind.REGULAR,),
        )

        if query.hostname is not None and not await _is_replica_or_job(service, query.hostname):
            raise UnknownReplicaError(query.hostname)

        # A job's kind is valid before it has printed anything.
        is_job = query.process in set(JobKind)
        if query.process and not (is_job or await output.is_known(OutputFilter(process=query.process))):
            service.pool.check_process(query.process)

        is_range = query.since is not None or query.version is not None
        tail = None if is_range and "tail" not in query.model_fields_set else query.tail
        read = output.follow if query.follow else output.read
        lines = read(selection, tail, timestamps=query.timestamps)
        return Response(
            _encode_lines(lines),
            content_type="text/plain; charset=utf-8",
            headers={"Cache-Control": "no-store"},
        )


def _find_first_version_time(service: Service) -> int:
    """Return when the oldest retained version was created, in Unix nanoseconds.

    The output outlasts the state, as with `--fresh`, so older lines may be those of an application.
    """
    times = [version.created_at.timestamp() for version in service.desired.versions if version.created_at]
    return round(min(times, default=wall_time()) * NANOSECONDS_PER_SECOND)


async def _is_replica_or_job(service: Service, hostname: str) -> bool:
    """Return whether `hostname` is known. A job that has printed nothing has only a record."""
    if await service.log_reader.is_known(OutputFilter(hostname=hostname)):
        return True
    return await service.job_history.find(hostname) is not None


def parse_since(text: str, now: float) -> int:
    """Convert an age such as `2h30m`, or a time, to Unix nanoseconds. A time without an offset is in UTC.

    Raises:
        BadRequestError: `text` is neither.
    """
    if text and not _DURATION_PART.sub("", text):
        seconds = now - sum(
            float(count) * _UNIT_SECONDS[unit] for count, unit in _DURATION_PART.findall(text)
        )
    else:
        try:
            time = datetime.fromisoformat(text)
        except ValueError:
            raise BadRequestError(
                f"since must be an age such as 90s, 2h30m or 7d, or a time such as 2026-01-31T12:00:00Z, "
                f"not {text[:100]!r}",
                code=ErrorCode.INVALID_PARAMETER,
            ) from None
        seconds = time.replace(tzinfo=time.tzinfo or UTC).timestamp()

    # A float cannot hold nanoseconds, and its error could exclude the line whose timestamp was given.
    nanoseconds = round(seconds * 1_000_000) * (NANOSECONDS_PER_SECOND // 1_000_000)
    return min(max(nanoseconds, 0), _MAX_NANOSECONDS)


async def _encode_lines(batches: AsyncIterator[Lines]) -> AsyncIterator[bytes]:
    async for lines in batches:
        yield "".join(f"{line}\n" for line in lines).encode(errors="replace")
