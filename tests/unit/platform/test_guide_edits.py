"""Every example of the guides is added to each kind of running site, and deleted again.

What was served before must still be served by the same program, with the same data, unless the plan says
otherwise. The test works out by itself who serves an address, so it does not depend on the plan's comparison.
"""

import copy
import json
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from click.testing import CliRunner

from loadbalancer.api.plan import PlanNote
from loadbalancer.cli.client import upload
from loadbalancer.cli.commands import init
from loadbalancer.cli.compose.reading import tables
from loadbalancer.cli.compose.reading.plan import build_plan
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import Project
from loadbalancer.errors import LoadBalancerError
from tests.support.folders import write_files
from tests.support.manual import read_current_manual
from tests.support.middleware_rig import ANN_ENTRY
from tests.support.planned_server import PROCFILE, Outcome, PlannedServer

Table = dict[str, Any]
Services = dict[str, Table]

FOLDER = "20260101-000000-00000000"
HOST = "shop.example.com"
SAMPLE = "the sample"
SERVER_ADDRESS = "203.0.113.7"
ADDRESSES = [(host, path) for host in (HOST, SERVER_ADDRESS) for path in ("", "/api", "/chat", "/oauth2")]

PROGRAM_KEYS = ("build", "folder", "image", "command", "procfile", "upstream", "build-command")
"""The keys that name an example's own program. A reader who has a site leaves them out."""

SHARED_FILES = {
    "index.html": "home",
    "dist/index.html": "home",
    "public/index.html": "home",
    "static/a.css": "",
    "errors/5xx.html": "sorry",
    "db/start.sh": "",
    ".htpasswd": ANN_ENTRY,
    **dict.fromkeys(
        (".env", ".env.db", ".env.preview", "oauth2.env", "authentik.env", "tinyauth.env"), "A=1"
    ),
}
"""What the examples expect in the reader's directory."""


class Start(NamedTuple):
    """A running site. Without `keys`, it has those that `init` writes for its `files`."""

    backend: str
    files: dict[str, str]
    keys: Table | None = None
    command: str = "up"


DOCKERFILE = {"Dockerfile": "FROM scratch\nEXPOSE 8000\n", ".dockerignore": ".env*\n*.env\n.htpasswd\n"}
NODE = {"package.json": json.dumps({"scripts": {"start": "node server.js"}}), "server.js": "process.env.PORT"}

STARTS = {
    "init-dockerfile": Start("docker", DOCKERFILE),
    "init-procfile": Start("process", {"Procfile": PROCFILE}),
    "init-node": Start("process", NODE),
    "init-static": Start("process", {"index.html": "home"}),
    "bare-build": Start("docker", DOCKERFILE, {"build": "."}),
    "bare-folder": Start("process", {"Procfile": PROCFILE}, {"folder": "."}),
    "upstream": Start("process", {}, {"upstream": "http://127.0.0.1:3000"}),
    "compose": Start("docker", {}, {}, "compose"),
    "top-level": Start("process", {}, {"command": "python3 app.py"}, "apply"),
    "sample": Start("process", {}, {}, "apply"),
}


@cache
def list_examples() -> list[tuple[str, Services]]:
    """Return the page and the services of each example. The one that stands for the site is called `shop`."""
    examples = []
    for example in read_current_manual().examples:
        if example.language != "toml" or not example.page.startswith("docs/guides/"):
            continue

        services = tomllib.loads(example.text).get("service", {})
        if len(services) == 1 and not (table := next(iter(services.values()))).keys() & {"image", "upstream"}:
            services = {"shop": table} if "db" not in services else services
        if services:
            examples.append((example.page, services))
    return examples


def list_variants(example: Services) -> list[Services]:
    """Return an example as it is, without its hosts, and as a reader pastes it who overlooks `web`."""
    variants: list[Services] = []
    for left_out in ((), ("host", "redirect-host"), ("host", "redirect-host", "web")):
        variant = {
            name: {key: value for key, value in table.items() if key not in left_out}
            for name, table in example.items()
        }
        if variant not in variants:
            variants.append(variant)
    return variants


def paste(site: Services, example: Services, backend: str) -> Services:
    """Return the services after a reader has added an example, with the site's own host and program."""
    added = {key: value for key, value in example.get("shop", {}).items() if key not in PROGRAM_KEYS}
    if "host" in added:
        added["host"] = HOST
    if "static" in added and backend == "process" and isinstance(added["static"], dict):
        added["static"] = dict.fromkeys(added["static"], "static")

    services = {"shop": site["shop"] | added}
    for name, table in example.items():
        if name != "shop":
            services[name] = dict(table)
            if backend == "process" and (image := services[name].pop("image", None)):
                services[name] |= {"folder": "db"} if "process" in table else {"command": f"run {image}"}
    return services


class Site:
    """Sends the services of a site to a server, through the command that reads its kind of file."""

    def __init__(self, start: Start, directory: Path) -> None:
        self.start = start
        self._directory = directory

    def deploy(self, server: PlannedServer, services: Services) -> Outcome | None:
        """Return the outcome, or None if the command refuses the file, which changes nothing."""
        services = copy.deepcopy(services)
        try:
            if self.start.command == "apply":
                return self._apply(server, services)
            if self.start.command == "compose":
                return self._up_compose(server, services["shop"])
            return self._up(server, services)
        except (CommandError, LoadBalancerError):
            return None

    def _up(self, server: PlannedServer, services: Services) -> Outcome:
        read, _ = read_services(Project(self._directory / "lb.toml", {"service": services}, "shop"), ())
        requests = {table.name: table.to_request() for table in read}
        for request in requests.values():
            if code := request.get("code"):
                code |= {"image": "upload:1"} if request["source"] == "build" else {"folder": FOLDER}
        return server.up(requests, [notice for table in read for notice in table.notices])

    def _up_compose(self, server: PlannedServer, keys: Table) -> Outcome:
        web = {"image": "shop", "ports": [{"target": 8000, "published": "8000", "protocol": "tcp"}]}
        model = {"name": "shop", "networks": {}, "services": {"shop": web}, "x-loadbalancer": keys}
        plan = build_plan(model, {"shop": ()}, {}, {})
        return server.up({"shop": tables.read_table(plan, plan.webs[0], str(self._directory)).to_request()})

    def _apply(self, server: PlannedServer, services: Services) -> Outcome:
        top_level = services.pop("shop")

        # At the top level, `host` is the address to listen on, so a reader puts it into a table.
        if hosts := {key: top_level.pop(key) for key in ("host", "redirect-host") if key in top_level}:
            services["shop"] = hosts
        return server.apply(top_level | {"service": services})


class Responder(NamedTuple):
    service: str
    program: str
    data: frozenset[str]


def find_responder(server: PlannedServer, host: str, path: str) -> Responder | None:
    routes = {route: entry for entry in server.entries for route in entry.routes}
    candidates = ((host, path), (host, ""), ("", path), ("", ""))
    if (entry := next((routes[route] for route in candidates if route in routes), None)) is None:
        return None

    spec = server.get_spec(entry.name)
    program = spec.command or " ".join(spec.upstream) or spec.image or SAMPLE
    if not spec.has_web:
        if "" not in dict(spec.static):
            return None
        program = "static files"
    return Responder(entry.name, program, frozenset([*entry.options.persist, *spec.volumes]))


def is_told(notes: list[PlanNote], host: str, *words: str) -> bool:
    """Return whether a note has all these words, and names the address or one that includes it."""
    names = [host, "all requests", "own address", "any host"]
    texts = (note["message"] for note in notes)
    return any(all(word in text for word in words) and any(name in text for name in names) for text in texts)


def list_surprises(server: PlannedServer, outcome: Outcome) -> Iterator[str]:
    """Yield what visitors will notice of a change although its plan does not say so."""
    notes = outcome.notes
    has_hosts = any(entry.hosts for entry in outcome.server.entries)

    for host, path in ADDRESSES:
        old, new = find_responder(server, host, path), find_responder(outcome.server, host, path)
        was_sample, is_sample = (bool(one and one.program == SAMPLE) for one in (old, new))

        if old is None:
            is_published = new and not is_sample and host == SERVER_ADDRESS and has_hosts
            if is_published and not is_told(notes, host, "no `host`"):
                yield f"{host}{path} becomes public"
        elif was_sample and old.service not in outcome.server.fleets:
            continue  # The sample makes way for the user's own services.
        elif new is None:
            if not is_told(notes, host, "404") and not (was_sample and old.service != "default"):
                yield f"{host}{path} gets 404"
        elif new.service != old.service:
            if not was_sample and not is_told(notes, host, f"go to {new.service}", SAMPLE * is_sample):
                yield f"{host}{path} goes to {new.service}"
        elif new.program != old.program:
            is_announced = any("web process" in edit and edit.endswith("(added)") for edit in outcome.edits)
            is_added = (was_sample or is_announced) and not is_sample
            if not is_added and not any(note["code"] == "loses_web_process" for note in notes):
                yield f"{host}{path} gets {new.program} instead of {old.program}"
        elif old.data - new.data and not any(note["code"] == "detaches_data" for note in notes):
            yield f"{host}{path} loses its data"


def list_responders(server: PlannedServer) -> list[Responder | None]:
    return [find_responder(server, *address) for address in ADDRESSES]


def check_advice(site: Site, server: PlannedServer, services: Services, outcome: Outcome) -> Iterator[str]:
    """Paste each line that the plan advises, and yield a complaint unless that keeps the site as it is."""
    for note in outcome.notes:
        for remedy in note["problem"]["remedies"] if "problem" in note else ():
            # The advice about an open service concerns no single one, and `test_open_services` pastes it.
            if not (remedy["steps"] and note.get("is_warning") and note["service"]):
                continue

            name = "shop" if note["service"] == "default" else note["service"]
            line = remedy["steps"][0]["text"]
            fixed = site.deploy(server, services | {name: services[name] | tomllib.loads(line)})
            if fixed is None:
                yield f"the advised `{line}` is refused"
                continue

            for old, new in zip(list_responders(server), list_responders(fixed.server), strict=True):
                if old and new and old.service == new.service and old.program != new.program:
                    yield f"with the advised `{line}`, {new.program} replaces {old.program}"
            if note in fixed.notes:
                yield f"the advised `{line}` does not help"


def check_edit(site: Site, server: PlannedServer, services: Services, outcome: Outcome) -> list[str]:
    return [*list_surprises(server, outcome), *check_advice(site, server, services, outcome)]


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    start = STARTS[request.param]
    monkeypatch.chdir(write_files(tmp_path, start.files))
    monkeypatch.setenv("SECRET_KEY", "secret")
    monkeypatch.setenv("DATABASE_URL", "postgres://db/shop")

    if start.keys is None:
        monkeypatch.setattr(init, "_fetch_backend", lambda _: start.backend)
        assert CliRunner().invoke(init.init, ["--name", "shop"]).exit_code == 0
        start = start._replace(keys=tomllib.loads((tmp_path / "lb.toml").read_text())["service"]["shop"])
    write_files(tmp_path, SHARED_FILES)

    # The files never change, and listing them starts Git.
    select_files = cache(upload.select_files)
    monkeypatch.setattr(upload, "select_files", lambda folder, *_, **__: select_files(folder, (), ()))
    monkeypatch.setattr(upload, "check_build_context", lambda *_: None)
    monkeypatch.setattr("loadbalancer.artifacts.file_selection.find_commit", lambda _: None)
    return Site(start, tmp_path)


@pytest.mark.parametrize("has_host", [False, True], ids=["no-host", "host"])
@pytest.mark.parametrize("site", STARTS, indirect=True)
def test_an_example_changes_only_what_its_plan_says(site: Site, has_host: bool) -> None:
    assert site.start.keys is not None
    start = {"shop": site.start.keys | ({"host": HOST} if has_host else {})}
    first = site.deploy(PlannedServer(site.start.backend), start)
    assert first is not None
    server = first.server

    edits = {}
    for page, example in list_examples():
        for variant in list_variants(example):
            services = paste(start, variant, site.start.backend)
            edits[json.dumps(services)] = page, services

    problems, accepted = [], 0
    for text, (page, services) in edits.items():
        if (added := site.deploy(server, services)) is None:
            continue
        accepted += 1
        found = check_edit(site, server, services, added)

        deleted = site.deploy(added.server, start)
        assert deleted is not None
        found += list_surprises(added.server, deleted)
        if deleted.server != server:
            found.append("deleting the lines does not restore the start")
        if (
            added.edits
            and added.edits == deleted.edits
            and any("(changed)" not in edit for edit in added.edits)
        ):
            found.append(f"adding and deleting read alike: {added.edits}")

        # A site usually gets its host later, for HTTPS.
        if len(services) > 1 and "host" not in services["shop"]:
            services = services | {"shop": services["shop"] | {"host": HOST}}
            if (hosted := site.deploy(added.server, services)) is not None:
                found += check_edit(site, added.server, services, hosted)

        problems += [f"{page}: {problem}: {text}" for problem in found[:1]]

    assert not problems, "\n".join(problems)
    assert accepted >= 15
