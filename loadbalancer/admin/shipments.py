"""`/lb/uploads`, `/lb/images` and `/lb/folders`: what `deploy` sends before a deployment. See `shipping`.

They are for that command, so `/lb/openapi.json` leaves them out.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, TypeVar

from pydantic import BaseModel, Field, ValidationError
from quart import Quart, Response, request
from quart_schema import hide

from loadbalancer.admin.changes import read_json
from loadbalancer.admin.meant import meant
from loadbalancer.admin.responses import success
from loadbalancer.errors import BadRequestError
from loadbalancer.fleet.fleet import Fleet
from loadbalancer.settings import state_folder
from loadbalancer.shipping.disk import on_disk
from loadbalancer.shipping.folders import Folder
from loadbalancer.shipping.image import Image
from loadbalancer.shipping.uploads import Blob, Uploads

Model = TypeVar("Model", bound=BaseModel)


class Piece(Blob):
    """The upload that a piece belongs to, and its place there."""

    offset: int = Field(ge=0)


def add_shipment_routes(app: Quart) -> None:
    """Add the routes to the admin application."""

    @app.put("/lb/uploads/<digest>")
    @hide
    async def upload(digest: str) -> Response:
        piece = _read(Piece, {**request.args.to_dict(), "digest": digest})
        uploads = _uploads()
        add = partial(uploads.add, piece, piece.offset, await request.body)
        request.body.clear()  # A request waits for the garbage collector, and hundreds would add up.
        return success({"received": await on_disk(uploads.folder, add)})

    @app.get("/lb/images")
    @hide
    async def platform() -> Response:
        return success({"platform": await _open_fleet().image_loader().platform()})

    @app.post("/lb/images")
    @hide
    async def take_image() -> Response:
        image = _read(Image, read_json(await request.body, example='{"config": …, "layers": […]}'))
        fleet = _open_fleet()
        named = {version.spec.image for version in fleet.ledger.plan.versions}
        return success(vars(await fleet.image_loader().take(image, _uploads(), named)))

    @app.get("/lb/folders")
    @hide
    async def root() -> Response:
        return success({"root": str(_open_fleet().folders().root)})

    @app.post("/lb/folders")
    @hide
    async def take_folder() -> Response:
        folder = _read(Folder, read_json(await request.body, example='{"listing": …}'))
        return success(vars(await _open_fleet().folders().take(folder, _uploads())))


def _uploads() -> Uploads:
    return Uploads(state_folder() / "uploads", meant().service.name)


def _open_fleet() -> Fleet:
    fleet = meant().fleet
    fleet.board.check_open()
    return fleet


def _read(model: type[Model], fields: Mapping[str, Any]) -> Model:
    try:
        return model.model_validate(fields)
    except ValidationError as error:
        fault = error.errors()[0]
        raise BadRequestError(f"{'.'.join(map(str, fault['loc']))}: {fault['msg']}") from None
