"""Finds the configuration and secret files that are never uploaded, copied into a version or served.

A caller passes the files that it has read itself. Further ones are found on the disk, because `deploy` reads
no configuration, and one directory may hold the files of both staging and production. The functions block.
"""

import glob
import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.recognition import is_backup
from loadbalancer.artifacts.dockerignore import format_pattern, is_in_build_context
from loadbalancer.artifacts.folder_depth import walk_folder
from loadbalancer.config.values.text_file import NotTextError, read_text, read_toml
from loadbalancer.errors import BadRequestError

_CONFIG_NAME = re.compile(r"lb(\..+)?\.toml")

_PROJECT_KEYS = frozenset(("build", "folder", "static"))
"""A TOML file of another name is a configuration if a `[service.NAME]` table has one of these keys."""


def has_config_name(path: str) -> bool:
    return bool(_CONFIG_NAME.fullmatch(os.path.basename(path)))


class WithheldFiles:
    """The files to leave out of one directory.

    Args:
        known: The configuration and secret files that the caller knows of.

    Raises:
        BadRequestError: A configuration is not text, so its secret files are unknown. The methods that scan
            subdirectories raise this too.
    """

    def __init__(self, directory: Path, known: Iterable[Path] = ()) -> None:
        self.errors: dict[Path, str] = {}
        """A message for each configuration that cannot be read, and whose secrets may thus be missed."""
        self._top = directory.resolve()
        self._configs: set[Path] = set()
        self._secrets = {*known}
        for parent in (self._top, *self._top.parents):
            for name in glob.glob("*.toml", root_dir=parent):
                self._inspect(parent / name)

    def list_names(self) -> list[str]:
        """Return the relative paths of the withheld files that can be found without a scan."""
        return self._to_names(self._configs | self._secrets)

    def select(self, names: Iterable[str]) -> set[str]:
        """Return those of the directory's files, given by their relative paths, that must be withheld."""
        names = [*names]
        # A configuration counts even if it is not among the names, for example because Git ignores it.
        for directory in sorted({os.path.dirname(name) for name in names}):
            self._inspect_directory(self._top / directory)
        prefixes = tuple(f"{name}/" for name in self.list_names())
        # A file has further names through a hard link, or a file system that ignores case.
        identities = {*map(_identify, self._configs | self._secrets)} - {None}
        if not identities:
            return set()
        return {
            name
            for name in names
            if f"{name}/".startswith(prefixes) or _identify(f"{self._top}/{name}") in identities
        }

    def check_build_context(self, dockerfile: Path) -> None:
        """Raise `ValueError` if a build of the directory could copy a secret file or a backup into the image.

        This applies even if the Dockerfile does not copy the file. Knowing that would take a Dockerfile
        parser, whereas the user needs only one line in `.dockerignore`.
        """
        for directory, subdirectories, files in walk_folder(self._top):
            self._inspect_directory(directory)
            self._secrets.update(filter(_is_backup_file, (directory / name for name in files)))
            relative = directory.relative_to(self._top)
            subdirectories[:] = [
                name
                for name in subdirectories
                if is_in_build_context(self._top, dockerfile, (relative / name).as_posix())
            ]
        for name in self._to_names(self._secrets):
            if is_in_build_context(self._top, dockerfile, name):
                raise ValueError(
                    f"the image could contain the secrets in {name}; "
                    f"add `{format_pattern(name)}` to {self._top}/.dockerignore, and save that as UTF-8"
                )

    def _inspect_directory(self, directory: Path) -> None:
        for name in filter(has_config_name, glob.glob("*.toml", root_dir=directory)):
            self._inspect(directory / name)

    def _inspect(self, file: Path) -> None:
        # This loads every option, which a directory without a TOML file does not need.
        from loadbalancer.config.secret_paths import guess_secret_paths, list_secret_paths, list_tables

        try:
            table = read_toml(file) if os.path.isfile(file) else {}
        except ValueError as error:
            # Such a file may be a template, or the file of another destination in the middle of an edit.
            # Neither is a reason to stop this deployment.
            table = {}
            if has_config_name(file.name):
                if isinstance(error, NotTextError):
                    message = f"{error}; until then, the secret files that it names cannot be left out"
                    raise BadRequestError(message, code=ErrorCode.INVALID_PARAMETER) from None

                self.errors[file] = f"{error}; a secret file that only it names may be deployed with the code"
                with suppress(ValueError):
                    self._secrets.update(guess_secret_paths(read_text(file), file.parent))

        services = list_tables(table.get("service"))
        if has_config_name(file.name) or any(_PROJECT_KEYS & service.keys() for service in services):
            self._configs.add(file)
            self._secrets.update(list_secret_paths(table, file.parent))

    def _to_names(self, paths: Iterable[Path]) -> list[str]:
        """Return the relative names of the `paths` in the directory, and of the files that they link to."""
        spellings = set()
        for path in filter(os.path.exists, paths):
            spellings |= {path.parent.resolve() / path.name, path.resolve()}
        return sorted(
            path.relative_to(self._top).as_posix() for path in spellings if self._top in path.parents
        )


def _is_backup_file(path: Path) -> bool:
    with suppress(OSError):  # The builder cannot read the file either.
        if stat.S_ISREG(path.lstat().st_mode):
            with path.open("rb") as file:
                return is_backup(file)
    return False


def _identify(path: str | Path) -> tuple[int, int] | None:
    with suppress(OSError):
        status = os.stat(path)
        return status.st_dev, status.st_ino
    return None
