"""Edits any declared key of a service, and turns the tables of `change_model` into what commands send.

A new key needs no code here. Its value comes from `options.OPTIONS`, or from its default if that is a flag or
a number, and the product's own loader decides with which other keys it can be combined.
"""

import json
import random
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trustme

from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.settings import DEPENDENT_OPTIONS, Settings
from loadbalancer.errors import BadRequestError
from tests.support.container_templates import make_inspect_data
from tests.support.control.access import BOB, EVE
from tests.support.control.change_model import CODE_KEYS, ROUTE_KEYS, WORKER_COUNT, File, Table
from tests.support.control.options import OPTIONS
from tests.support.middleware_rig import ANN_ENTRY

SOURCE_KEYS = tuple(key for key in CODE_KEYS if key != "command")
"""A service has exactly one of these. In a table of the model, its value is the number of a build."""

EDITABLE_KEYS = (
    *(key for key in ServiceOptions.model_fields if key not in (*SOURCE_KEYS, "protected_upstream_paths")),
    *ROUTE_KEYS,
    WORKER_COUNT,
)

WORKER = {"worker": {"command": "work"}}

_VALUES: dict[str, list[Any]] = {
    "allow": [["10.0.0.1/32"], ["10.0.0.1/32", "10.0.0.2/32"], ["10.0.0.3/32"]],
    "asset_path": [["/assets"]],
    "basic_auth": [[ANN_ENTRY], [ANN_ENTRY, BOB]],
    "basic_auth_file": ["users"],
    "build_command": ["0", "0.5"],
    "check_paths": [["/up"], []],
    "cron": [{"sweep": {"schedule": "0 0 1 1 *", "command": "1"}}],
    "depends_on": [["db"]],
    "disposable": [["cache/"]],
    "env_file": ["variables"],
    "error_page_contents": [{"503.html": "later"}],
    "error_pages": ["pages"],
    "forward_auth": ["http://auth/", "http://other/"],
    "members_path": ["/members"],
    "path": [["/a"], ["/a", "/b"]],
    "persist": [["var/"]],
    "policy": ["round-robin"],
    "private": [["/in"], ["/out"]],
    "process": [WORKER, {"worker": {"command": "work --fast"}}],
    "procfile": ["Procfile"],
    "release_command": ["0", "0.5"],
    "renamed_from": ["former"],
    "replicas": [1, 2],
    "route": [{"/a/in": {"allow": [network]}} for network in ("10.0.0.1/32", "10.0.0.2/32")],
    "shared_volume": [["shared"]],
    "static": ["/public"],
    "strip_path": [True],
    "update_order": ["stop-first", "start-first"],
    "upstream_ca": ["ca.pem"],
    "upstream_host": ["origin.test"],
    "volume": [["shared:/b"], ["shared:/b", "/a:/c:ro"]],
    WORKER_COUNT: [0, 2],
}
"""The values of the keys that `OPTIONS` lacks, and of those for which one value is not enough."""

_COMPANIONS = {
    **{key: needed.name for key, needed in DEPENDENT_OPTIONS.items()},
    "heartbeat_grpc": "upstream_protocol",
    "min_replicas": "target_concurrency",
    "redirect_host": "host",
    "shared_volume": "volume",
    "skip_auth_preflight": "basic_auth",
    "strip_path": "path",
    "web": "process",
    WORKER_COUNT: "process",
}
"""For each key that needs another one, that key."""

_COUNT_KEYS = ("replicas", WORKER_COUNT)
_FILE_KEYS = ("basic_auth_file", "env_file", "error_pages", "upstream_ca")


def list_values(key: str, service: str) -> list[Any]:
    """Return the values that a key can get, apart from its default."""
    if key == "host":
        return [[service, f"www.{service}"], [f"new.{service}", f"www.{service}"]]
    if key == "redirect_host":
        return [[f"old.{service}"]]
    if key == "weights":
        return [f"{service}-1=5"]
    if key in _VALUES:
        return _VALUES[key]
    if key in OPTIONS:
        return [OPTIONS[key][0]]

    default = ServiceOptions.model_fields[key].default
    if isinstance(default, bool):
        return [not default]
    if isinstance(default, int | float):
        return [default + 1]
    raise LookupError(f"the key {key} has no value to test with; add a row to OPTIONS")


@dataclass
class TableWriter:
    """Writes and checks the tables of one owner of services.

    Args:
        folder: Gets the files that keys name.
        is_project: Whether `up` sends the tables. Otherwise they are the server's own configuration.
    """

    folder: Path
    backend: str
    is_project: bool
    _loaded: dict[str, ServiceSettings] = field(default_factory=dict)

    def __post_init__(self) -> None:
        (self.folder / "users").write_text(f"{EVE}\n")
        (self.folder / "variables").write_text("FROM_FILE=1\n")
        (self.folder / "ca.pem").write_bytes(trustme.CA().cert_pem.bytes())
        (self.folder / "pages").mkdir()
        (self.folder / "pages" / "503.html").write_text("later")
        self._settings = Settings.model_validate({"backend": self.backend})

    def edit(self, name: str, table: Table, keys: Iterable[str], rng: random.Random) -> Table:
        """Return `table` with another value for each of the keys, as far as the result is valid."""
        for key in keys:
            values = [value for value in list_values(key, name) if value != table.get(key)]
            edited = {other: value for other, value in table.items() if other != key}

            # A service without a host would get the requests of the others. Three replicas only cost time.
            may_remove = key in table and key not in ("host", "replicas")
            if (value := rng.choice(values + [None] * may_remove)) is not None:
                edited[key] = value
                if (companion := _COMPANIONS.get(key)) and companion not in (*edited, *SOURCE_KEYS):
                    edited[companion] = list_values(companion, name)[0]

            if self.is_valid(name, edited):
                table = edited
        return table

    def is_valid(self, name: str, table: Table) -> bool:
        if name == "db" and "depends_on" in table:
            return False
        if any(key in table and companion not in table for key, companion in _COMPANIONS.items()):
            return False
        if "error_page_contents" in table and not self.is_project:
            return False
        if "procfile" in table and "image" not in table:  # Only the simulated images have a Procfile.
            return False

        # Whether a second replica is refused depends on the history. `test_single_writers` covers that.
        has_several = "target_concurrency" in table or max(table.get(key, 1) for key in _COUNT_KEYS) > 1
        has_data = bool(table.keys() & {"persist", "volume"})
        if has_several and has_data and table.get("update_order") == "stop-first":
            return False

        try:
            spec = self.load(name, table).settings.service_spec()
        except BadRequestError:
            return False

        # The same holds for the workers of a service without a web process.
        has_workers = table.get(WORKER_COUNT, 1) > 1 and has_data
        return spec.has_web or not has_workers or table.get("update_order") == "start-first"

    def load(self, name: str, table: Table) -> ServiceSettings:
        """Return the settings that a table stands for, or raise `BadRequestError`."""
        cache_key = repr((name, sorted(table.items())))
        if cache_key not in self._loaded:
            self._loaded[cache_key] = self._load(name, table)
        return self._loaded[cache_key]

    def _load(self, name: str, table: Table) -> ServiceSettings:
        if self.is_project:
            steps = load_project(ProjectRequest(**self.make_request({name: table})), self._settings)
            try:
                while True:
                    next(steps)
            except StopIteration as stop:
                service: ServiceSettings = stop.value.services[0]
                return service

        file = {name: table}
        if "depends_on" in table:
            file["db"] = {"folder" if self.backend == "process" else "image": 1, "host": ["db"]}
        path = self.folder / "checked.toml"
        path.write_text(self.format_file(file))
        configuration = load_configuration({"backend": self.backend}, path, {}, [])
        configuration.reject_warnings()
        return next(service for service in configuration.services if service.name == name)

    def make_request(self, file: File) -> dict[str, Any]:
        """Return the body of `up`."""
        services = {}
        for name, table in file.items():
            options = self._convert(name, table)
            service: dict[str, Any] = {"options": options}
            services[name] = service
            service["error_pages"] = options.pop("error_page_contents", {})
            if path := options.pop("upstream_ca", None):
                service["upstream_ca"] = Path(path).read_text()
            if build := options.pop("code", None):
                service |= {"source": "folder", "code": {"digest": str(build), "folder": name_upload(build)}}
        return {"services": services}

    def format_file(self, file: File) -> str:
        """Return the text of the server's own configuration."""
        text = ""
        for name, table in file.items():
            text += f"[service.{name}]\n"
            for key, value in self._convert(name, table).items():
                text += f"{key} = {_format_value(value)}\n"
        return text

    def _convert(self, name: str, table: Table) -> dict[str, Any]:
        options = dict(table)
        for key in options.keys() & set(_FILE_KEYS):
            options[key] = str(self.folder / options[key])

        # The table keeps these keys for the time when the service has a web process again.
        if options.get("web") is False:
            for key in (*ROUTE_KEYS, "redirect_host", "command"):
                options.pop(key, None)

        if (count := options.pop(WORKER_COUNT, None)) is not None and "process" in options:
            options["process"] = {"worker": {**options["process"]["worker"], "replicas": count}}

        if build := options.get("image"):
            options["image"] = f"{name}:{build}"
        if build := options.get("folder"):
            options["folder"] = f"/srv/{build}"
        if build := options.get("upstream"):
            options["upstream"] = f"https://192.0.2.{build}"
        if build := options.get("container_template"):
            options["container_template"] = make_inspect_data(build=build)
        return options


def name_upload(build: int) -> str:
    """Return the name under which the server stores an uploaded build."""
    return f"20260101-000000-{build:08x}"


def _format_value(value: Any) -> str:
    if not isinstance(value, dict):
        return json.dumps(value)
    return "{" + ", ".join(f"{json.dumps(key)} = {_format_value(one)}" for key, one in value.items()) + "}"
