"""The endpoint `/lb/discarded-files`, which commands ask before they remove containers."""

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response
from quart_schema import document_querystring, document_response

from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.admin.common.response_schemas import make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.api.findings import to_notes
from loadbalancer.api.plan import DiscardedFiles
from loadbalancer.platform.control.container_facts import check_replicas
from loadbalancer.platform.routes.context import current_service

DiscardedFilesResponse = make_response_type(
    "DiscardedFilesResponse", DiscardedFiles, "The files that would be left behind, and how to keep them."
)


class DiscardedFilesQuery(BaseModel):
    """Selects the replicas; by default all."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    hostnames: str = Field("", description="hostnames of the replicas, separated by commas")
    process: str = Field("", description="process type of the replicas")
    count: QueryInt | None = Field(
        None, description="number to which they are scaled; default: all are replaced"
    )


_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected hostnames, process or count",
    "int_parsing": "count must be a whole number, not {value}",
}


def add_discarded_files_route(app: Quart) -> None:

    @app.get("/lb/discarded-files")
    @document_querystring(DiscardedFilesQuery)
    @document_response(DiscardedFilesResponse)
    async def discarded_files() -> Response:
        """Report the data that the replicas' containers have written, and that would be lost with them."""
        query = parse_query(DiscardedFilesQuery, _ERROR_MESSAGES)
        service = current_service()

        replicas = service.fleet.replica_set.all_replicas
        if query.hostnames:
            replicas = [replica for replica in replicas if replica.hostname in query.hostnames.split(",")]
        if query.process:
            replicas = [replica for replica in replicas if replica.identity.process == query.process]

        # Which replicas a lower count removes depends on their health at that moment, so all are checked.
        if query.count is None:
            findings = await check_replicas(service, replicas, service.fleet.running_spec)
        else:
            findings = await check_replicas(service, replicas if query.count < len(replicas) else [])
        return success_response(DiscardedFiles(notes=to_notes(findings)))
