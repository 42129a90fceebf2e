"""Finds the directories of `static` that hold data, such as uploads. No I/O.

`static` serves a copy that is made when a version is deployed, so it never shows what is written later.
"""

from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath
from posixpath import isabs, normpath

from loadbalancer.api.advice import cite_page
from loadbalancer.config.values.data_paths import is_covered, parse_paths
from loadbalancer.config.values.mounts import list_data_mounts

UPLOADS_ADVICE = "take it out of static, and let the application serve its files, as in " + cite_page(
    "docs/guides/data.md#serve-uploads"
)


def check_static_data(
    directories: Sequence[str], persist: Sequence[str], volumes: Sequence[str]
) -> Iterator[str]:
    """Yield a problem for each directory of `static` that lies in a persistent path or a volume."""
    for directory in directories:
        if is_persistent(directory, persist):
            yield (
                f"serves a copy of '{directory}' as it was deployed, and not the files that persist keeps, "
                f"so new files get 404 and deleted ones stay; {UPLOADS_ADVICE}"
            )

        for mount in list_data_mounts(volumes):
            if _may_be_inside(directory, mount.target):
                problem = (
                    f"serves only a copy of '{directory}' from the image, and not the files in "
                    f"{mount.describe()}; {UPLOADS_ADVICE}"
                )
                if not isabs(directory):
                    problem += f"; if it lies outside {mount.target}, write its absolute path in the image"
                yield problem


def is_persistent(directory: str, persist: Sequence[str]) -> bool:
    """Return whether a directory of a version's folder is, or lies in, one of the entries of `persist`."""
    return is_covered(PurePosixPath(normpath(directory)), parse_paths(persist))


def _may_be_inside(directory: str, target: str) -> bool:
    """Return whether a directory of an image seems to lie at or below the mount point `target`."""
    path = PurePosixPath(normpath(directory))

    # A relative path starts at the image's working directory, which is not known before the build.
    return any((parent / path).is_relative_to(target) for parent in PurePosixPath(target).parents)
