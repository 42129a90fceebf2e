"""A state machine that compares the real control plane with `change_model`.

The service `app` has containers and static files, and `api` is an external server with a key. They compete
for the host `www`. A deployment bakes until the rule `finish` ends it, so several commands can be open at
once. After any step, the machine may apply the unchanged file or restart the load balancer. In some
sequences, `app` is a project, which `up` and `down` change.
"""

import asyncio
import json
import random
import signal
import tomllib
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path
from pprint import pformat
from typing import Any
from unittest import mock

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet import static_files
from loadbalancer.fleet.deploy import deployer
from loadbalancer.fleet.model.exit_reasons import describe_exit
from loadbalancer.fleet.state.desired import DeploymentStage
from loadbalancer.proxy.static.site_loader import SiteLoader
from loadbalancer.status import traffic_sampler
from tests.support.control import change_model as model
from tests.support.control import rig
from tests.support.control.change_model import BROKEN, MISSING, Entry
from tests.support.control.external_servers import A, B, C, simulate_network
from tests.support.fleet.fakes import advance_time

SERVERS = {"v1": A, "v2": B, BROKEN: C}
ENDLESS_BAKE_SECONDS = 86_400
FIRST_FILE = {
    "app": Entry({"code": "v1", "variable": "1"}, frozenset({"app", "www"}), {"/a": 1}),
    "api": Entry({"code": "v1", "key": "1"}, frozenset({"api"}), {}),
}

Edit = tuple[str, str, Any]
"""A service, what to change, and the new value. `www` gives that host to the service or takes it away."""

NAMES = ["app", "app", "api"]
APP_FIELDS = [
    *(("code", code) for code in ("v1", "v2", "v2", "v3", "v3", BROKEN, MISSING)),
    *(("variable", value) for value in ("1", "2", "2", BROKEN)),
]
API_FIELDS = [*(("code", code) for code in ("v2", *SERVERS)), ("key", "1"), ("key", "2")]
SPEC_EDITS = [*(("app", *one) for one in APP_FIELDS), *(("api", *one) for one in API_FIELDS)]
CONTROLS = [("/a", 0), ("/a", 0), ("/a", 1), ("/b", 0), ("/b", 1), ("allow", 0), ("allow", 16), ("allow", 24)]
ROUTE_EDITS = [
    *[("api", "www", True)] * 5,
    *[("app", "www", True)] * 3,
    ("app", "www", False),
    ("app", "drop", True),
]
REPEATS = [*[""] * 14, "apply", "apply", "sighup", "kill", "stop", "reboot", "takeover"]
RULE_WEIGHTS = {"apply": 6, "ship": 4, "finish": 2, "roll_back": 4, "deploy": 2, "apply_twice": 1}
STEPS = 10
PROJECT = {"app"}
SUBSETS = [(), ("app",), ("api",), ("app", "api")]


def draw_sequence(rng: random.Random) -> tuple[str, ...]:
    """Return random calls of the machine's rules, as Python statements that a regression test can use."""

    def draw_edits() -> list[Edit]:
        edits: list[Edit] = [*rng.choices(SPEC_EDITS, k=rng.choice([0, 1, 1, 2]))]
        edits += [(rng.choice(NAMES), *rng.choice(CONTROLS)) for _ in range(rng.choice([0, 1, 1, 2]))]
        return edits + rng.choices(ROUTE_EDITS, k=rng.choice([0, 0, 1]))

    steps = [f"machine.start({rng.randrange(1000)}, has_project={rng.random() < 0.35})"]
    for name in rng.choices([*RULE_WEIGHTS], [*RULE_WEIGHTS.values()], k=STEPS):
        arguments: dict[str, list[object]] = {
            "apply_twice": [*rng.choices(SPEC_EDITS, k=2)],
            "deploy": [rng.choice(APP_FIELDS)],
            "roll_back": [rng.choice(NAMES)],
            "finish": [],
        }
        values = [*arguments.get(name, [draw_edits()]), rng.choice(REPEATS)]
        steps.append(f"machine.{name}({', '.join(map(repr, values))})")
    return tuple(steps)


@dataclass
class Apply:
    """An `apply` or `up` that has not exited. After its response, `running` has the changes to follow."""

    file: dict[str, Entry]
    parts: list[Any]
    task: "asyncio.Task[None]"
    running: dict[str, int] | None = None
    model_ids: dict[str, int] = field(default_factory=dict)


def format_file(file: dict[str, Entry]) -> str:
    text = ""
    for name, entry in file.items():
        options: dict[str, Any] = {"host": sorted(entry.hosts), "skew-window": 0.2}
        options["private"] = sorted(control for control in entry.controls if control != "allow")
        if "allow" in entry.controls:
            options["allow"] = [f"10.0.0.0/{entry.controls['allow']}"]
        if name == "app":
            options |= {"image": entry.spec["code"], "env": [f"VARIABLE={entry.spec['variable']}"]}
            options |= {"replicas": 1, "static": "/public", "asset-path": "/assets"}
        else:
            options["upstream"] = f"http://{SERVERS[entry.spec['code']]}"
            options["request-header"] = f"Authorization: {entry.spec['key']}"
        text += f"[service.{name}]\n" + "".join(
            f"{key} = {json.dumps(one)}\n" for key, one in options.items()
        )
    return text


def select(file: dict[str, Entry], names: set[str]) -> dict[str, Entry]:
    return {name: entry for name, entry in file.items() if name in names}


def edit_file(file: dict[str, Entry], edits: list[Edit]) -> dict[str, Entry]:
    file = dict(file)
    for name, key, value in edits:
        if name not in file:
            continue
        entry = file[name]
        if key == "drop":
            del file[name]
            file["api"] = replace(file["api"], hosts=frozenset({"api", "www"}))
        elif key == "www":
            for other in file:
                hosts = {other, "www"} if value and other == name else {other}
                file[other] = replace(file[other], hosts=frozenset(hosts))
        elif key in entry.spec:
            file[name] = replace(entry, spec={**entry.spec, key: value})
        else:
            controls = {**entry.controls, key: value}
            file[name] = replace(entry, controls={control: on for control, on in controls.items() if on})
    return file


class _StaticFileManager:
    """Stands in for the store on disk. The plan alone says which files are served."""

    store = mock.Mock(root=Path("/nonexistent"))

    async def prepare(self, *args: object) -> None:
        pass

    def retain(self, *args: object) -> None:
        pass

    async def has_changed(self, *args: object) -> bool:
        return False

    async def close(self, **options: object) -> None:
        pass


class ConfigChangeMachine:
    """Each rule ends by comparing the services and the open commands with the model."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self.file = FIRST_FILE
        self.models = [model.Balancer(FIRST_FILE)]
        """The models that agree with everything that the machine has seen."""
        self.commands: list[Apply] = []
        self.seen: dict[str, model.Observation] = {}

    def teardown(self) -> None:
        self._stack.close()

    # Rules

    def start(self, seed: int, has_project: bool = False) -> None:
        self.owners = [{"app"}, {"api"}] if has_project else [{"app", "api"}]
        """The services that one command changes together."""
        create_publisher = static_files.StaticFilePublisher.__init__

        def create_without_disk(publisher: Any, *args: Any) -> None:
            create_publisher(publisher, *args)
            publisher._manager = _StaticFileManager()

        for target, name, value in (
            (deployer, "DEFAULT_BAKE_SECONDS", ENDLESS_BAKE_SECONDS),
            (deployer.Deployer, "_can_skip_canary", lambda *_: False),
            (static_files.StaticFilePublisher, "__init__", create_without_disk),
            (SiteLoader, "follow", lambda *_: None),
            # The event loop never lags in virtual time, and measuring that ten times a second is costly.
            (traffic_sampler, "LAG_PROBE_SECONDS", 1.0),
        ):
            self._stack.enter_context(mock.patch.object(target, name, value))
        self.world, runner = self._stack.enter_context(rig.open_rig(seed))
        self.network = self._stack.enter_context(simulate_network(self.world))
        self._run = runner.run
        self._run(self.world.start(format_file(self.file)))
        if has_project:  # The project takes its service over from the file.
            for names in self.owners:
                self._run(self._send(self.file, names))
                self._run(advance_time(1))
        self._check("")

    def apply(self, edits: list[Edit], then: str = "") -> None:
        """Edit the configuration, and have each owner whose services differ send its own."""
        file = edit_file(self.file, edits)
        owners = [names for names in self.owners if select(file, names) != select(self.file, names)]
        # One owner must give up the host before the other can have it.
        owners.sort(key=lambda names: any("www" in entry.hosts for entry in select(file, names).values()))
        for names in owners or self.owners[:1]:
            others = {name: entry for name, entry in self.file.items() if name not in names}
            self._run(self._send(others | select(file, names), names))
            for balancer in self.models:
                balancer.apply(self.file, names, force=names == PROJECT)
            self._check("")
        self._check_repetition(then)

    def apply_twice(self, first: Edit, second: Edit, then: str = "") -> None:
        """Two operators send different configurations at the same moment."""
        earlier = edit_file(self.file, [first])
        later = edit_file(earlier, [second])
        owners = [next(names for names in self.owners if edit[0] in names) for edit in (first, second)]

        async def send_both() -> None:
            await self._send(earlier, owners[0])
            await self._send(later, owners[1])

        self._run(send_both())
        reached = [owners[0]] if owners[0] != owners[1] else [owners[0] - {*one} for one in SUBSETS]
        permitted = []
        for balancer, names, cuts_over in product(self.models, reached, (True, False)):
            permitted.append(deepcopy(balancer))
            permitted[-1].apply(earlier, names, owners[0] == PROJECT, cuts_over)
            permitted[-1].apply(later, owners[1], owners[1] == PROJECT)
        self.models = permitted
        self._check(then)

    def deploy(self, change: tuple[str, str], then: str = "") -> None:
        key, value = change
        body = {"image": value} if key == "code" else {"env": {"VARIABLE": value}}
        self._command("app", "POST", {**body, "bake": ENDLESS_BAKE_SECONDS}, "deploy", {key: value})
        self._check(then)

    def roll_back(self, name: str, then: str = "") -> None:
        self._command(name, "DELETE", None, "roll_back")
        self._check(then)

    def finish(self, then: str = "") -> None:
        """End the deployments, one service after the other."""
        for name in [*self.seen]:
            if name in self.seen and self.world.controllers[name].fleet.is_deploying:
                self._run(self._end_deployment(name))
                for balancer in self.models:
                    balancer.services[name].finish()
                    balancer.cut_over()
                self._check("")
        self._check_repetition(then)

    def ship(self, edits: list[Edit], then: str = "") -> None:
        """Few short sequences would otherwise have several versions to roll back to."""
        self.apply(edits)
        self.finish(then)

    # Commands

    async def _send(self, file: dict[str, Entry], names: set[str]) -> None:
        """Send the command with which the owner of `names` makes `file` the whole configuration."""
        self.file = file
        own = select(file, names)
        table = tomllib.loads(format_file(own))
        parts: list[Any] = []
        if names != PROJECT:
            self.world.file.write_text(format_file(own))
            task = self.world.send("PUT", "/lb/services", table, parts)
        elif own:
            request = {"services": {"app": {"options": table["service"]["app"]}}}
            task = self.world.send("PUT", "/lb/projects/shop", request, parts)
        else:
            task = self.world.send("DELETE", "/lb/projects/shop?services=app", None, parts)
        self.commands.append(Apply(own, parts, task))

    def _command(self, name: str, method: str, body: Any, action: str, *args: Any) -> None:
        if name not in self.file:
            return
        exposed = self._watch_returning_versions(name)
        status, message = self._run(self.world.admin_request(method, f"/lb/services/{name}/deploy", body))
        permitted = []
        for balancer in self.models:
            if getattr(balancer.services[name], action)(*args) == (status < 300):
                balancer.cut_over()
                permitted.append(balancer)
        assert permitted, f"the model does not permit {status}: {message}"
        assert not exposed, f"a version has served without its access controls: {exposed}"
        self.models = permitted

    def _watch_returning_versions(self, name: str) -> list[object]:
        """Return a list that receives each control that is missing when a rollback switches static files."""
        fleet = self.world.controllers[name].fleet
        exposed: list[object] = []

        def check() -> None:
            desired = fleet.desired
            if desired.running is not None and name in self.world.controllers:
                settings = self.world.controllers[name].service.settings
                assert desired.running.target is not None
                held = desired.controls.get_held(desired.running.target)
                exposed.extend({*held.get("private", ())} - {*settings.private})

        fleet.publisher.on_change.append(check)
        return exposed

    async def _end_deployment(self, name: str) -> None:
        fleet = self.world.controllers[name].fleet
        run = fleet._rollouts.run
        assert run is not None
        if BROKEN not in self._describe_spec(run.new.spec).values():
            run.state_machine.rollout = run.state_machine.rollout.model_copy(update={"bake": 0})
        elif name == "app":
            for container in [*self.world.engines[name].running.values()]:
                self.world.engines[name].terminate(container, describe_exit(1))
        else:
            self.network.up.discard(C)
        for _ in range(100):
            await advance_time(0.5)
            if not fleet.is_deploying:
                self.network.up.add(C)
                return
        raise AssertionError(f"the deployment never ends: {fleet.describe_deployment()}")

    def _check_repetition(self, how: str) -> None:
        """Apply the unchanged file in some way. Unless it retries a failure, nobody can tell."""
        if not how:
            return
        before = self.seen
        names = self.owners[-1]  # Only `up` retries the change of a project.
        if how == "apply":
            self._run(self._send(self.file, names))
        elif how == "sighup":
            self._run(self._send_sighup())
        else:
            self._run(self.world.restart(how))
            # The command line sends an `apply` without a response again, which is an unchanged one.
            self.commands = [command for command in self.commands if command.running is not None]
        is_retry = any(
            service.change.stage == "failed" and not service.candidate
            for balancer in self.models
            for name, service in balancer.services.items()
            if name in names
        )
        for balancer in self.models:
            balancer.apply(self.file, names)
        self._check("")
        assert is_retry or self.seen == before, f"an unchanged {how} is visible: {pformat(before)}"

    async def _send_sighup(self) -> None:
        self.world.lb.signal(signal.SIGHUP)

    # Checks

    def _check(self, then: str) -> None:
        self.seen = self._run(self._observe())
        agreeing = {}
        for balancer in self.models:
            if balancer.observe() == self.seen:
                agreeing[repr([vars(service) for service in balancer.services.values()])] = balancer
        assert agreeing, (
            f"the services are\n{pformat(self.seen)}\n"
            f"but the model permits only\n{pformat([balancer.observe() for balancer in self.models[:4]])}"
        )
        self.models = [*agreeing.values()]
        self.commands = [command for command in self.commands if self._run(self._follow(command))]
        assert not self.world.logged_exceptions()
        self._check_repetition(then)

    async def _follow(self, command: Apply) -> bool:
        """Check what a command reports for each service. Return whether it is still running."""
        balancer = self.models[0]
        wanted = [name for name in command.file if command.file[name] == self.file.get(name)]
        stages = {name: self.seen[name].stage if name in wanted else "failed" for name in command.file}
        if command.running is None:
            if not command.task.done():
                assert any(stages[name] == "running" and balancer.awaits_route(name) for name in wanted)
                return True
            message = json.loads(b"".join(part.get("body", b"") for part in command.parts))["message"]
            failed = {failure.partition(":")[0] for failure in message["failures"]}
            command.running = message["running"]
            command.model_ids = {name: balancer.services[name].change.id for name in wanted}
            is_alone = command.file == select(self.file, {*command.file})
            for name in command.file.keys() - message["running"].keys():
                # A change that needs no version can be done just before the next file arrives.
                service = balancer.services.get(name)  # A later file may have dropped it.
                is_applied = service is not None and command.file[name].spec == service.applied_spec
                is_brief = not is_alone and is_applied
                assert (name in failed) == (stages[name] != "done") or is_brief, (name, message)
        assert command.running is not None
        for name, id in [*command.running.items()]:
            service = balancer.services.get(name)
            is_own = service is not None and service.change.id == command.model_ids.get(name)
            status, change = await self.world.admin_request("GET", f"/lb/services/{name}/change?id={id}")
            stage = change["stage"] if status == 200 else "failed"
            assert stage == (stages[name] if is_own else "failed"), (name, change)
            if stage != "running":
                del command.running[name]
        return bool(command.running)

    async def _observe(self) -> dict[str, model.Observation]:
        for _ in range(60):
            await advance_time(0.6)
            if all(map(self._is_at_rest, self.world.controllers)):
                break
        else:
            raise AssertionError("the services never come to rest")
        return {name: await self._observe_service(name) for name in self.world.controllers}

    def _is_at_rest(self, name: str) -> bool:
        controller = self.world.controllers[name]
        fleet = controller.fleet
        deployment = fleet.desired.in_progress
        if controller.is_leaving or len(fleet.snapshot.upstreams) != 1 or fleet.snapshot.fallbacks:
            return False
        if controller.wanted and controller.change is None:
            return False
        if deployment is None:
            is_running = controller.wanted is not None and controller.status.stage == "running"
            return not is_running
        is_done = controller.change is not None and controller.change.stage == "done"
        is_baking = deployment.stage is DeploymentStage.BAKING
        return is_baking and (not is_done or controller.status.stage == "done")

    async def _observe_service(self, name: str) -> model.Observation:
        change = await self.world.call("GET", f"/{name}/change")
        registered = self.world.lb.directory.services[name]
        settings = registered.service.settings
        controls = dict.fromkeys(settings.private, 1)
        if settings.allow:
            (network,) = settings.allow
            controls["allow"] = int(network.partition("/")[2])
        snapshot = registered.switch.snapshot
        (upstream,) = snapshot.upstreams
        if name == "app":
            container = self.world.engines[name].find_by_port(upstream.port)
            assert container is not None
            spec = self._describe_spec(container.version.spec)
        else:
            headers = upstream.request_headers or settings.request_header
            spec = self._describe_spec(ServiceSpec(upstream=(upstream.host,), upstream_headers=headers))
        retained = snapshot.static.retained if snapshot.static else ()
        return model.Observation(
            frozenset(host for host, _ in registered.service.routes),
            controls,
            spec,
            change["stage"],
            [(version.image, sorted(version.private)) for version in retained],
            sorted(self.world.controllers[name].fleet.desired.list_held_controls()),
        )

    @staticmethod
    def _describe_spec(spec: ServiceSpec) -> model.Spec:
        if not spec.upstream:
            return {"code": spec.image, "variable": dict(spec.env)["VARIABLE"]}
        code = next(code for code, address in SERVERS.items() if spec.upstream[0].endswith(address))
        return {"code": code, "key": spec.upstream_headers[0].rpartition(" ")[2]}
