"""The responses about uploads of images and folders."""

from typing_extensions import TypedDict


class ImageUploadResult(TypedDict):
    """The response to an `ImageUpload`. `missing` lists the digests of the layers that must still be
    uploaded. If none is missing, `image` and `image_id` are the name and ID of the loaded image. `warnings`
    names the nodes of a Swarm that did not get it.
    """

    missing: list[str]
    image: str | None
    image_id: str | None
    warnings: list[str]


class FolderUploadResult(TypedDict):
    """The response to a `FolderUpload`. `missing` lists the manifest indices of the files that must still be
    uploaded. If none is missing, `folder` is the name of the new version folder.
    """

    missing: list[int]
    folder: str | None


class UploadProgress(TypedDict):
    """The number of bytes of a file that have arrived."""

    received: int


class ImagePlatform(TypedDict):
    """The platform for which images must be built."""

    platform: str


class FolderRoot(TypedDict):
    """The directory that contains the uploaded folders."""

    root: str
