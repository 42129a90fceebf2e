"""The endpoints `/lb/cron` (the cron jobs) and `/lb/cron/NAME/run`."""

from quart import Quart, Response
from quart_schema import document_response

from loadbalancer.admin.common.response_schemas import document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.api.jobs import CronJobList, StartedJob
from loadbalancer.platform.endpoints.context import current_service

CronResponse = make_response_type(
    "CronResponse", CronJobList, "The schedule and the last result of each cron job."
)


CronRunResponse = make_response_type("CronRunResponse", StartedJob, "A cron job has been started.")


def add_cron_endpoints(app: Quart) -> None:

    @app.get("/lb/cron")
    @document_response(CronResponse)
    async def list_cron_jobs() -> Response:
        """List the cron jobs with their last results and next times."""
        jobs = current_service().cron.describe()
        return success_response(CronJobList(jobs=jobs))

    @app.post("/lb/cron/<name>/run")
    @document_response(CronRunResponse, 202)
    @document_errors(403, 409)
    async def run_cron_job(name: str) -> Response:
        """Start a cron job now, unless it is running."""
        job = await current_service().cron.run_now(name)
        return success_response(StartedJob(id=job.id), 202)
