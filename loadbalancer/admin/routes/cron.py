"""The endpoints `/lb/cron` (the cron jobs) and `/lb/cron/NAME/run`."""

from dataclasses import dataclass
from typing import Literal

from quart import Quart, Response
from quart_schema import document_response

from loadbalancer.admin.common.response_schemas import FailureResponse
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.serializers import serialize_cron_job
from loadbalancer.admin.common.service_context import current_service
from loadbalancer.api.jobs import CronJobList, StartedJob


@dataclass
class CronResponse:
    """The schedule and the last result of each cron job."""

    message: CronJobList
    status: Literal["successful"]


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
        jobs = current_service().fleet.describe_cron()
        return success_response(CronJobList(jobs=[*map(serialize_cron_job, jobs)]))

    @app.post("/lb/cron/<name>/run")
    @document_response(CronRunResponse, 202)
    @document_response(FailureResponse, 400)
    @document_response(FailureResponse, 403)
    @document_response(FailureResponse, 409)
    async def run_cron_job(name: str) -> Response:
        """Start a cron job now, unless it is running."""
        job = await current_service().fleet.run_cron_job(name)
        return success_response(StartedJob(id=job.id), 202)
