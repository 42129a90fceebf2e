"""What `loadbalancer up` sends in place of the paths in a project's file. `ProgramOptions` inherits it.

Uploaded error pages are kept in the desired state, because the server has no other copy. Those from a
directory on the server are not, because they would soon exceed the size limit of a Swarm config.
"""

from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from loadbalancer.config.values import validators
from loadbalancer.config.values.traits import SetByUp, Versioned

FOLDER_NAME_PATTERN = r"^[0-9]{8}-[0-9]{6}-[0-9a-f]{8}$"
"""The name of a version folder consists of the upload date and time in UTC and a random suffix."""

COMMIT_PATTERN = r"^[0-9a-f]{7,64}(-dirty)?$"

MAX_COMMIT_SUBJECT_LENGTH = 120


class UploadedCode(BaseModel):
    """A service's code. It has neither `folder` nor `image` until it has been uploaded.

    Args:
        digest: A hash of the code. Code with the same digest is never uploaded or deployed again.
        folder: The name of the version folder.
        image: The name of the image.
        commit: The Git commit of the code.
        commit_subject: The first line of that commit's message.
        is_static: Whether the code consists of static files, although the server runs containers.
    """

    model_config = ConfigDict(frozen=True)

    digest: str = Field(pattern=r"^[0-9a-f]{1,64}$")
    folder: str | None = Field(default=None, pattern=FOLDER_NAME_PATTERN)
    image: Annotated[str, AfterValidator(validators.check_image)] | None = None
    commit: str | None = Field(default=None, pattern=COMMIT_PATTERN)
    commit_subject: str | None = Field(default=None, max_length=MAX_COMMIT_SUBJECT_LENGTH)
    is_static: bool = False


class UploadedOptions(BaseModel):
    """The option that takes the place of `build` and `folder`."""

    code: Annotated[UploadedCode | None, SetByUp(), Versioned(convert=lambda code: code.digest)] = Field(
        None, description="the uploaded folder or image"
    )
