"""The options that keep and share a service's data. `ServiceOptions` inherits them."""

from pathlib import PurePosixPath
from typing import Annotated

from pydantic import AfterValidator, BaseModel, BeforeValidator, Field

from loadbalancer.config.option_traits import (
    NEEDS_CONTAINERS,
    Data,
    FileOnly,
    HoldsPath,
    Inheritance,
    NeedsBackend,
    NeedsReplicas,
)
from loadbalancer.config.option_types import split_lines


def check_persistent_paths(paths: tuple[str, ...]) -> tuple[str, ...]:
    parsed = [*map(PurePosixPath, paths)]
    for text, path in zip(paths, parsed, strict=True):
        is_outside = text.startswith(("/", "~")) or ".." in path.parts
        if is_outside or not path.parts or "*" in text or not text.isprintable():
            raise ValueError("must name files or directories inside the folder, without wildcards")
        if outer := {*path.parents} & {*parsed}:
            raise ValueError(f"must not name both {min(outer)} and {path}, which is inside it")
    return paths


class DataOptions(BaseModel):
    """These options are not part of a version, because data outlives every version."""

    persist: Annotated[
        tuple[str, ...],
        BeforeValidator(split_lines),
        AfterValidator(check_persistent_paths),
        HoldsPath("directory", base="version"),
        NeedsBackend(("process",), "applies only to processes; for containers, use volume"),
        NeedsReplicas(),
        FileOnly(),
        Data(),
    ] = Field((), description="process: file or directory of the folder that is kept across versions")
    shared_volume: Annotated[
        tuple[str, ...],
        BeforeValidator(split_lines),
        NEEDS_CONTAINERS,
        NeedsReplicas(),
        FileOnly(),
        Data(),
        Inheritance.NEVER,
    ] = Field(
        (),
        description="docker: source of a volume to share with another service or project",
    )
