"""The endpoints `/lb/backup` and `/lb/restore`.

A backup reveals every secret. Even its requests that change nothing therefore use POST, which gives them the
cross-site checks and the audit log of a deployment.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import wraps
from typing import cast

import structlog
from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response, request
from quart_schema import document_request, document_response, hide

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.response_schemas import (
    MessageResponse,
    document_errors,
    make_response_type,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.backup import RestoreResult
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.uploads import UploadProgress
from loadbalancer.artifacts.backup.data_stream import Frame
from loadbalancer.artifacts.backup.format import ServerBackup
from loadbalancer.artifacts.uploads import Digest
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.platform.backup.export import BackupExporter
from loadbalancer.platform.backup.restore import BackupImporter, RestoreRequest
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.endpoints.context import current_controller
from loadbalancer.platform.endpoints.uploads import UploadChunkQuery, get_upload_store

log = structlog.get_logger(__name__)


class DataQuery(BaseModel):
    """A request to download the persistent paths and the volumes."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    move: bool = Field(False, description="stop the projects that have data first")


class DataRequest(BaseModel):
    """The body of that request."""

    model_config = ConfigDict(frozen=True)

    excluded: frozenset[str] = Field(frozenset(), description="the locations of the data to leave out")
    move_id: str = Field(
        "", pattern=r"^[A-Za-z0-9_]{0,64}$", description="the ID with which to cancel the move"
    )


class ArtifactRequest(BaseModel):
    """A request to download an image or a folder."""

    model_config = ConfigDict(frozen=True)

    known_layers: frozenset[Digest] = Field(frozenset(), description="the layers that the client already has")


BackupResponse = make_response_type(
    "BackupResponse", ServerBackup, "The services and certificates, including their secrets."
)


RestoreResponse = make_response_type(
    "RestoreResponse", RestoreResult, "The data that is missing, and the services that have failed."
)


def _extend_resume_route(app: Quart, control: Control, exporter: BackupExporter) -> None:
    """Make the core's `/lb/resume`, which knows only one service, call off the move of the whole project."""
    resume_service = cast(Callable[[], Awaitable[Response]], app.view_functions["resume"])

    @wraps(resume_service)
    async def resume() -> Response:
        controller = current_controller()
        was_moved = controller.pool.replica_set.is_moved

        try:
            response = await resume_service()
        except BackendError as error:
            # On a full disk, the request fails, but has taken effect.
            if error.code == ErrorCode.STORAGE_ERROR:
                await control.run(exporter.data.resume_project(controller))
            raise

        started = await control.run(exporter.data.resume_project(controller))
        if was_moved:
            return success_response(f"the move is called off; starting {', '.join(started)}")
        return response

    app.view_functions["resume"] = resume


def add_backup_endpoints(
    app: Quart, control: Control, exporter: BackupExporter, importer: BackupImporter
) -> None:
    _extend_resume_route(app, control, exporter)

    @app.post("/lb/backup")
    @document_response(BackupResponse)
    @document_errors(403)
    async def describe_backup() -> Response:
        """Get everything that a backup contains, except the code and the data."""
        return success_response((await exporter.describe()).model_dump(mode="json"))

    @app.post("/lb/backup/<service>/<artifact>")
    @hide
    async def export_artifact(service: str, artifact: str) -> Response:
        """Download the image or the folder of a retained version."""
        body = parse_json_object(await request.body or b"{}", example='{"known_layers": []}')
        blocks = exporter.export(service, artifact, validate_fields(ArtifactRequest, body).known_layers)
        first_block = await anext(blocks, b"")  # An error up to here still gets an error response.
        return Response(_stream(first_block, blocks), content_type="application/octet-stream")

    @app.post("/lb/backup/data")
    @hide
    async def export_data() -> Response:
        """Download the persistent paths and the volumes."""
        query = validate_fields(DataQuery, request.args.to_dict())
        body = parse_json_object(await request.body or b"{}", example='{"excluded": []}')
        options = validate_fields(DataRequest, body)

        frames = exporter.data.export(is_move=query.move, excluded=options.excluded, move_id=options.move_id)
        return Response(_stream_data(frames), content_type="application/octet-stream")

    @app.put("/lb/backup/moves/<id>")
    @hide
    async def confirm_move(id: str) -> Response:
        """Keep the services stopped, because the client has the whole backup."""
        return success_response(await control.run(exporter.data.confirm_move(id)))

    @app.delete("/lb/backup/moves/<id>")
    @hide
    async def cancel_move(id: str) -> Response:
        """Start the services again."""
        await exporter.data.cancel_move(id)
        return success_response("the move is cancelled")

    @app.put("/lb/uploads/data-<digest>")
    @hide
    async def upload_data(digest: str) -> Response:
        """Upload a chunk of the data for which a restore has prepared."""
        chunk = validate_fields(UploadChunkQuery, {**request.args.to_dict(), "digest": digest})
        body = await request.body
        request.body.clear()  # Only the garbage collector frees a request, and hundreds would add up.
        received = await importer.write_data(digest, chunk.offset, body)
        return success_response(UploadProgress(received=received))

    @app.get("/lb/restore")
    @document_response(MessageResponse)
    @document_errors(409)
    async def check_restorable() -> Response:
        """Check that the server has no services, so that a backup can be restored."""
        importer.check_empty()
        return success_response("a backup can be restored")

    @app.post("/lb/restore")
    @document_request(RestoreRequest)
    @document_response(RestoreResponse)
    @document_errors(403, 409, 422, 507)
    async def restore() -> Response:
        """Restore an uploaded backup, and wait for its services."""
        body = parse_json_object(await request.body, example='{"manifest": {"digest": …, "size": …}}')
        command = importer.restore(validate_fields(RestoreRequest, body), get_upload_store())
        return success_response(await control.run(command))


async def _stream(first_block: bytes, blocks: AsyncGenerator[bytes]) -> AsyncIterator[bytes]:
    """Yield an archive. After a failure, the client finds that the archive is incomplete."""
    async with aclosing(blocks):
        yield first_block
        try:
            async for block in blocks:
                yield block
        except BackendError as error:
            log.error("backup failed", code=LogCode.BACKUP_FAILED, reason=str(error))


async def _stream_data(frames: AsyncGenerator[bytes]) -> AsyncIterator[bytes]:
    """Yield the frames of the data. An error becomes their last message."""
    async with aclosing(frames):
        try:
            async for frame in frames:
                yield frame
        except LoadBalancerError as error:
            log.error("backup failed", code=LogCode.BACKUP_FAILED, reason=str(error))
            yield Frame.from_message({"error": str(error), "code": error.code}).encode()
