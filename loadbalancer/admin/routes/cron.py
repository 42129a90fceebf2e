"""The endpoints `/lb/cron` (the cron jobs) and `/lb/cron/NAME/run`."""

from dataclasses import dataclass
from typing import Literal

from quart import Quart, Response
from quart_schema import document_response

from loadbalancer.admin.common.response_schemas import FailureResponse
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import current_service
from loadbalancer.fleet.cron import CronJobView


@dataclass
class CronJobList:
    """The cron jobs of the current version."""

    jobs: list[CronJobView]


@dataclass
class CronResponse:
    """The schedule and the last result of each cron job."""

    message: CronJobList
    status: Literal["successful"]


@dataclass
class StartedJob:
    """The ID of the started job. `/lb/jobs/ID` has its state and output."""

    id: str


@dataclass
class CronRunResponse:
    """A cron job has been started."""

    message: StartedJob
    status: Literal["successful"]


def add_cron_routes(app: Quart) -> None:

    @app.get("/lb/cron")
    @document_response(CronResponse)
    async def list_cron_jobs() -> Response:
        """List the cron jobs with their last results and next times."""
        return success_response(CronJobList(current_service().fleet.describe_cron()))

    @app.post("/lb/cron/<name>/run")
    @document_response(CronRunResponse, 202)
    @document_response(FailureResponse, 400)
    @document_response(FailureResponse, 403)
    @document_response(FailureResponse, 409)
    async def run_cron_job(name: str) -> Response:
        """Start a cron job now, unless it is running."""
        job = await current_service().fleet.run_cron_job(name)
        return success_response(StartedJob(job.id), 202)
