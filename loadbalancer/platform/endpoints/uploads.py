"""The endpoints `/lb/uploads`, `/lb/images` and `/lb/folders`, which receive the images and folders that
`loadbalancer deploy` uploads.
"""

from functools import partial

from pydantic import Field
from quart import Quart, Response, request
from quart_schema import document_querystring, document_request, document_response

from loadbalancer.admin.common.json_parsing import parse_json_object
from loadbalancer.admin.common.response_schemas import document_errors, make_response_type
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import (
    get_current_service_name,
)
from loadbalancer.admin.common.validation import validate_fields
from loadbalancer.api.defaults import DEFAULT_SERVICE, get_state_folder
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.uploads import (
    FolderRoot,
    FolderUploadResult,
    ImagePlatform,
    ImageUploadResult,
    UploadProgress,
)
from loadbalancer.artifacts.disk import run_disk_io
from loadbalancer.artifacts.folders.manager import FolderUpload
from loadbalancer.artifacts.image import ImageReuse, ImageUpload
from loadbalancer.artifacts.uploads import Blob, UploadStore
from loadbalancer.errors import BadRequestError
from loadbalancer.fleet.model.external import check_own_replicas
from loadbalancer.platform.endpoints.context import current_service
from loadbalancer.platform.endpoints.serializers import serialize_folder_upload, serialize_image_upload
from loadbalancer.platform.service.core import Service


class UploadChunkQuery(Blob):
    """Identifies the upload that a chunk belongs to, and the chunk's offset in it."""

    offset: int = Field(ge=0)


UploadProgressResponse = make_response_type(
    "UploadProgressResponse",
    UploadProgress,
    "The number of bytes received so far, which is the offset of the next chunk.",
)


PlatformResponse = make_response_type(
    "PlatformResponse", ImagePlatform, "The platform for which images must be built."
)


ImageImportResponse = make_response_type(
    "ImageImportResponse", ImageUploadResult, "The imported image, or the layers that are still missing."
)


FolderRootResponse = make_response_type(
    "FolderRootResponse", FolderRoot, "The directory that contains the uploaded folders."
)


FolderImportResponse = make_response_type(
    "FolderImportResponse", FolderUploadResult, "The imported folder, or the files that are still missing."
)


def add_upload_endpoints(app: Quart) -> None:

    @app.put("/lb/uploads/<digest>")
    @document_querystring(UploadChunkQuery)
    @document_response(UploadProgressResponse)
    @document_errors(403, 422, 507)
    async def upload(digest: str) -> Response:
        """Upload a gzip-compressed chunk of a file, of up to 1,000,000 bytes."""
        chunk = validate_fields(UploadChunkQuery, {**request.args.to_dict(), "digest": digest})
        uploads = get_upload_store()
        add = partial(uploads.write_chunk, chunk, chunk.offset, await request.body)
        request.body.clear()  # Only the garbage collector frees a request, and hundreds would add up.
        return success_response(UploadProgress(received=await run_disk_io(uploads.folder, add)))

    @app.get("/lb/images")
    @document_response(PlatformResponse)
    async def platform() -> Response:
        """Get the platform for which images must be built."""
        return success_response(
            ImagePlatform(platform=await _get_deployable_service().backend.image_loader().platform())
        )

    @app.post("/lb/images")
    @document_request(ImageUpload)
    @document_response(ImageImportResponse)
    @document_errors(403, 422, 507)
    async def take_image() -> Response:
        """Import an image from uploaded layers, or list the missing layers."""
        image = validate_fields(
            ImageUpload, parse_json_object(await request.body, example='{"config": …, "layers": […]}')
        )
        service = _get_open_service()
        images_in_use = {version.spec.image for version in service.desired.versions}
        result = await service.backend.image_loader().import_upload(image, get_upload_store(), images_in_use)
        return success_response(serialize_image_upload(result))

    @app.post("/lb/images/reuse")
    @document_request(ImageReuse)
    @document_response(ImageImportResponse)
    @document_errors(403)
    async def reuse_image() -> Response:
        """Use an image that the engine already has. If `image` is null, it must be uploaded."""
        image = validate_fields(
            ImageReuse, parse_json_object(await request.body, example='{"id": "sha256:…"}')
        )
        service = _get_open_service()
        images_in_use = {version.spec.image for version in service.desired.versions}
        return success_response(
            serialize_image_upload(await service.backend.image_loader().reuse(image, images_in_use))
        )

    @app.get("/lb/folders")
    @document_response(FolderRootResponse)
    async def root() -> Response:
        """Get the directory that contains the uploaded folders."""
        service = _get_deployable_service()

        # `deploy --folder` asks here first, and could not use its upload.
        if service.pool.running_spec.image:
            raise BadRequestError(
                "container replicas get their files from their image; deploy an image instead",
                code=ErrorCode.UNSUPPORTED_BY_BACKEND,
            )
        return success_response(FolderRoot(root=str(service.backend.folders().root)))

    @app.post("/lb/folders")
    @document_request(FolderUpload)
    @document_response(FolderImportResponse)
    @document_errors(403, 422, 507)
    async def take_folder() -> Response:
        """Import a folder from uploaded files, or list the missing files."""
        folder = validate_fields(
            FolderUpload, parse_json_object(await request.body, example='{"listing": …}')
        )
        service = _get_open_service()
        is_idle = service.pool.running_spec.is_static_only
        result = await service.backend.folders().import_upload(folder, get_upload_store(), is_idle=is_idle)
        return success_response(serialize_folder_upload(result))


def get_upload_store() -> UploadStore:
    """Return the addressed service's uploads. A server without services accepts them for `restore`."""
    return UploadStore(get_state_folder() / "uploads", get_current_service_name() or DEFAULT_SERVICE)


def _get_open_service() -> Service:
    service = current_service()
    service.pool.replica_set.check_open()
    return service


def _get_deployable_service() -> Service:
    """Like `_get_open_service`, but spare `deploy` an upload that it could not use. `up` can use any."""
    service = _get_open_service()
    check_own_replicas(service.pool.version, "uploading")
    return service
