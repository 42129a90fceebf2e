"""Reads a project's `lb.toml` for `up`, and resolves every path in it on this machine, relative to the file.

The server validates all other keys, so that a newer or older client cannot disagree with it.
"""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project import code as project_code
from loadbalancer.cli.project.dates import reject_dates
from loadbalancer.config.htpasswd import read_htpasswd
from loadbalancer.config.loader.option_origins import normalize_keys, suggest_name
from loadbalancer.config.loader.upstream_checks import extract_certificates
from loadbalancer.config.option_types import split_lines
from loadbalancer.config.replica_options import ReplicaOptions
from loadbalancer.config.secret_paths import list_secret_paths
from loadbalancer.config.settings import GLOBAL_OPTIONS
from loadbalancer.config.text_file import read_text, read_toml
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError
from loadbalancer.proxy.message.error_pages import PAGE_LIKE_NAME, PAGE_NAME

MAX_ERROR_PAGES_BYTES = 128 * 1024
"""The pages are saved with the configuration, and a Swarm limits the size of the saved state."""

Table = dict[str, Any]


@dataclass
class ServiceTable:
    """One service of the file. Resolving a path moves its key out of `options`.

    Args:
        extras: The further fields of the server's `ProjectService`.
    """

    name: str
    file: Path
    options: Table
    extras: Table = field(default_factory=dict)
    code: project_code.Code | None = None
    warnings: list[str] = field(default_factory=list)

    def resolve(self, path: object) -> Path:
        if not isinstance(path, str) or not path:
            raise ValueError("must be a path")
        return Path(os.path.abspath(self.file.parent / os.path.expanduser(path)))

    @contextmanager
    def reading(self, key: str, process: str = "") -> Iterator[None]:
        """Report an error in the block with the key and the machine that it concerns."""
        table = f"service.{self.name}.process.{process}" if process else f"service.{self.name}"
        location = f"{key.replace('_', '-')} in [{table}] of {self.file}, on this machine"
        try:
            yield
        except ValidationError as error:  # Its own text would quote the value, which may be a secret.
            reason = error.errors()[0]["msg"].removeprefix("Value error, ")
            raise CommandError(f"{location}: {reason}", code=ErrorCode.INVALID_OPTION) from None
        except (BadRequestError, CommandError) as error:
            raise CommandError(f"{location}: {error}", code=error.code) from None
        except ValueError as error:
            raise CommandError(f"{location}: {error}", code=ErrorCode.INVALID_OPTION) from None
        except OSError as error:
            message = f"{location}: cannot read {error.filename}: {error.strerror}"
            raise CommandError(message, code=ErrorCode.FILE_NOT_FOUND) from None

    def to_request(self) -> Table:
        """Return the service as `PUT /lb/projects/NAME` takes it."""
        request = {"options": self.options, **self.extras}
        if self.code is not None:
            request |= {"source": self.code.key, "code": self.code.describe()}
        return request


def choose_project_name(file: Path, given: str | None) -> str:
    """Return the given name, or else one made from the name of the file's directory, as in Compose."""
    directory = Path(os.path.abspath(file)).parent.name
    return given or re.sub(r"[^a-z0-9_.-]+", "-", directory.lower()).strip("_.-")[:63] or "project"


def read_tables(file: Path) -> dict[str, ServiceTable]:
    """Return the services of a project's file by name, without reading any file that they name."""
    try:
        top_level = normalize_keys(read_toml(file), str(file))
        tables = top_level.pop("service", {})
        if not isinstance(tables, dict) or not all(isinstance(table, dict) for table in tables.values()):
            raise ValueError(f"service in {file}: must be tables such as [service.shop]")
        for name in top_level:
            advice = "belongs to the server; set it where `serve` runs"
            if name not in GLOBAL_OPTIONS or name == "host":
                advice = "must be in a table such as [service.shop]"
            raise ValueError(f"{name.replace('_', '-')} in {file}: {advice}")
        if not tables:
            raise ValueError(f"{file} describes no service; add a table such as [service.shop]")
        services = {}
        for key, table in tables.items():
            name = key.replace("_", "-")
            if name in services:
                raise ValueError(f"{file} defines the service {name} twice")
            services[name] = ServiceTable(name, file, normalize_keys(table, f"[service.{key}] of {file}"))
        return services
    except (ValueError, BadRequestError) as error:
        raise CommandError(str(error), code=ErrorCode.INVALID_CONFIG_FILE) from None


def read_services(file: Path, names: Sequence[str]) -> tuple[list[ServiceTable], list[str]]:
    """Return the named services, or all, with their paths resolved, and the names of all in the file.

    Raises:
        CommandError: A file is missing or invalid.
    """
    tables = read_tables(file)
    for name in names:
        if name not in tables:
            message = f"{file} has no service {name}{suggest_name(name, tables)}"
            raise CommandError(message, code=ErrorCode.UNKNOWN_SERVICE)
    # One service's folder may contain the secrets of another.
    secrets = [path for table in tables.values() for path in list_secret_paths(table.options, file.parent)]
    services = [table for name, table in tables.items() if not names or name in names]
    for service in services:
        reject_dates(service.options, file, ("service", service.name))
        resolve_paths(service)
        if key := project_code.find_code_key(service.options):
            with service.reading(key):
                service.code = project_code.read_code(key, service.options, service.resolve, file, secrets)
    return services, [*tables]


def resolve_paths(service: ServiceTable) -> None:
    """Replace each option that names a file, other than the code, by what the file contains."""
    _resolve_variables(service)
    for key, resolve in PATH_RESOLVERS.items():
        if key in service.options:
            with service.reading(key):
                resolve(service)


def _list_tables(service: ServiceTable) -> Iterator[tuple[str, Table]]:
    """Yield the service's own table under the empty name, and then that of each process type."""
    yield "", service.options
    processes = service.options.get("process")
    for name, table in processes.items() if isinstance(processes, dict) else ():
        if isinstance(table, dict):
            with service.reading("process"):
                processes[name] = normalize_keys(table, name)  # type: ignore[index]
            yield name, processes[name]  # type: ignore[index]


def _to_list(value: object) -> list[Any]:
    split = split_lines(value)
    return [*split] if isinstance(split, list | tuple) else [split]


def _resolve_variables(service: ServiceTable) -> None:
    """Replace each `env-file` by its variables. A variable without a value gets that of this shell."""
    sources = {}
    for process, table in _list_tables(service):
        variables: dict[str, str] = {}
        prefix = f"{process}." if process else ""
        with service.reading("env_file", process):
            for path in _to_list(table.pop("env_file", ())):
                options = ReplicaOptions.model_validate({"env_file": [str(service.resolve(path))]})
                assignments = options.read_environment(os.environ, service.warnings, warn_about_quotes=False)
                for variable in assignments:
                    name = variable.partition("=")[0]
                    variables[name] = variable
                    sources[prefix + name] = path
        with service.reading("env", process):
            options = ReplicaOptions.model_validate({"env": table.pop("env", ())})
            if unset := [name for name in options.env if "=" not in name and name not in os.environ]:
                # Leaving it out would delete the variable from the next version.
                raise ValueError(f"{unset[0]} has no value; export it, or write {unset[0]}=VALUE")
            for variable in options.read_environment(os.environ, service.warnings):
                name = variable.partition("=")[0]
                variables[name] = variable
                sources.pop(prefix + name, None)
        if variables:
            table["env"] = [*variables.values()]
    service.extras["env_sources"] = sources


def _resolve_users(service: ServiceTable) -> None:
    users = read_htpasswd(str(service.resolve(service.options.pop("basic_auth_file"))))
    service.options["basic_auth"] = [*_to_list(service.options.get("basic_auth", ())), *users]


def _resolve_certificates(service: ServiceTable) -> None:
    path = str(service.resolve(service.options.pop("upstream_ca")))
    service.extras["upstream_ca"] = extract_certificates(read_text(path), path)


def _resolve_error_pages(service: ServiceTable) -> None:
    directory = service.resolve(service.options.pop("error_pages"))
    pages = {}
    for path in sorted(directory.iterdir()):
        if PAGE_NAME.fullmatch(path.name):
            pages[path.name] = path.read_bytes().decode("latin-1")
        elif PAGE_LIKE_NAME.fullmatch(path.name):
            service.warnings.append(
                f"{path} is not used; name it like 503.html, 5xx.html or maintenance.html"
            )
    if not pages:
        raise ValueError(f"{directory} has no page such as 503.html, 5xx.html or maintenance.html")
    if sum(map(len, pages.values())) > (limit := MAX_ERROR_PAGES_BYTES):
        raise ValueError(f"the pages in {directory} have more than {limit >> 10} KiB together; shorten them")
    service.extras["error_pages"] = pages


def _check_ring(service: ServiceTable) -> None:
    if str(service.options["ring"]).endswith(".py"):
        raise ValueError("a ring file runs inside the load balancer, so `up` sends none; use a preset")


def _check_volumes(service: ServiceTable) -> None:
    if any(str(volume).startswith((".", "~")) for volume in _to_list(service.options["volume"])):
        raise ValueError(
            "a bind mount is not uploaded; give an absolute path on the server, or a volume's name"
        )


PATH_RESOLVERS: dict[str, Callable[[ServiceTable], None]] = {
    "basic_auth_file": _resolve_users,
    "upstream_ca": _resolve_certificates,
    "error_pages": _resolve_error_pages,
    "ring": _check_ring,
    "volume": _check_volumes,
}
"""What to do about each option that holds a path, other than the env files and the code."""
