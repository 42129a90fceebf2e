"""Reads a version's Procfile from the version's own folder or image."""

import asyncio
import io
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Protocol

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.folders.manager import FolderManager
from loadbalancer.config.procfile import MAX_PROCFILE_BYTES, apply_procfile, parse_procfile, strip_procfile
from loadbalancer.config.service_spec import (
    MAX_WORKER_PREFIX_LENGTH,
    ServiceSpec,
    ServiceVersion,
    format_worker_prefix,
)
from loadbalancer.errors import BackendError

_READ_LIMIT = MAX_PROCFILE_BYTES + 1
"""One more byte than is allowed, so that the parser notices an oversized file."""

_ALWAYS_ALLOWED_TYPE_LENGTH = 20
"""The manual promises that a type of this length is valid in any service."""


class VersionFiles(Protocol):
    """The part of `ArtifactSupport` that gives access to the files of a version."""

    def folders(self) -> FolderManager:
        """Return the manager of the version folders."""

    async def copy_from_image(self, version: ServiceVersion, path: str, archive: IO[bytes]) -> str | None:
        """Write a file of a version's image to `archive` in tar format. Return None if it does not exist."""


class _TruncatingBuffer(io.BytesIO):
    """Keeps only the beginning of an archive, because the path may name a large file or directory."""

    def write(self, data: bytes) -> int:  # type: ignore[override]
        super().write(data[: max(2 * _READ_LIMIT - self.tell(), 0)])
        return len(data)


async def resolve_procfile(files: VersionFiles, version: ServiceVersion) -> ServiceVersion:
    """Return `version` with the process types of its Procfile, if it has one. Its image or folder must be
    resolved.

    Raises:
        BackendError: The Procfile is missing or invalid.
    """
    spec = version.spec
    if not spec.procfile:
        return version.model_copy(update={"spec": strip_procfile(spec)})

    try:
        if spec.image:
            place, data = f"the image '{spec.image}'", await _read_from_image(files, version)
        elif spec.files:
            path = files.folders().root / spec.files / spec.procfile
            place, data = "the deployed folder", await asyncio.to_thread(_read_file, path)
        else:
            place, data = "the working directory", await asyncio.to_thread(_read_file, Path(spec.procfile))

        if data is None:
            raise BackendError(
                f"--procfile: there is no file '{spec.procfile}' in {place}",
                code=ErrorCode.PROCFILE_NOT_FOUND,
            )

        return version.model_copy(update={"spec": apply_procfile(spec, parse_procfile(data))})
    except (ValueError, OSError, tarfile.TarError) as error:
        problem = error.strerror if isinstance(error, OSError) else error
        raise BackendError(
            f"--procfile: {spec.procfile}: {problem}", code=ErrorCode.INVALID_PROCFILE
        ) from None


def check_procfile_hostnames(service: str, spec: ServiceSpec, neighbors: Mapping[str, ServiceSpec]) -> None:
    """Raise `BackendError` if a type of a Procfile gives the replicas of two services the same hostnames,
    or hostnames that are too long. Conflicts between configured names are found when the configuration is
    loaded.

    Args:
        service: The name of the service that is to run `spec`, or an empty string for the unnamed service.
        neighbors: The running specs of the other services, by such a name.
    """
    for name, _ in spec.procfile_commands:
        is_too_long = len(format_worker_prefix(service, name)) > MAX_WORKER_PREFIX_LENGTH
        if is_too_long and len(name) > _ALWAYS_ALLOWED_TYPE_LENGTH:
            raise BackendError(
                f"--procfile: the names of the service and of the process type {name} may have at most "
                f"{MAX_WORKER_PREFIX_LENGTH - 1} characters together; shorten one",
                code=ErrorCode.INVALID_PROCFILE,
            )

    own = _list_hostname_prefixes(service, spec)
    for name, other in neighbors.items():
        for prefix, is_from_procfile in _list_hostname_prefixes(name, other).items():
            if prefix in own and (is_from_procfile or own[prefix]):
                raise BackendError(
                    f"replicas would be called {prefix}-N, like those of the service "
                    f"{name or DEFAULT_SERVICE}; rename a service or the process type in the Procfile",
                    code=ErrorCode.DUPLICATE_SERVICE,
                )


def _list_hostname_prefixes(service: str, spec: ServiceSpec) -> dict[str, bool]:
    """Return what a service's hostnames start with, each with whether its Procfile has contributed it."""
    added = dict(spec.procfile_commands)
    workers = {
        format_worker_prefix(service, process.name): process.name in added for process in spec.processes
    }
    return {service: False} | workers


def _read_file(path: Path) -> bytes | None:
    if not path.is_file():
        return None
    with path.open("rb") as file:
        return file.read(_READ_LIMIT)


async def _read_from_image(files: VersionFiles, version: ServiceVersion) -> bytes | None:
    archive = _TruncatingBuffer()
    if await files.copy_from_image(version, version.spec.procfile, archive) is None:
        return None
    archive.seek(0)
    with tarfile.open(fileobj=archive, mode="r:") as tar:
        member = tar.next()
        file = tar.extractfile(member) if member and member.isfile() else None
        return file.read(_READ_LIMIT) if file else None
