"""Runs a release from the Git history, and adds what it has stored to `tests/frozen`.

\b
    python -m tests.support.frozen.freeze KIND RELEASE...

KIND is a folder of `tests/frozen`. `docker` and `compose` need a Docker Engine, and `swarm` and
`swarm-backups` need TEST_SWARM. `credentials` needs Pebble. For `cases`, name a case in place of a release.

The release's own responses become the expected ones, in `expected.json`: `started` before it is stopped, and
`rolled_back` after a restart and a rollback. Read that file before you commit it.
"""

import re
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any

import click

from analysis.harness.docker_cli import docker
from analysis.harness.load_balancer import LoadBalancer, eventually
from tests.support.frozen.backups import freeze_backup
from tests.support.frozen.cases import CASES
from tests.support.frozen.compose import freeze_compose_project
from tests.support.frozen.credentials import freeze_credentials
from tests.support.frozen.documents import FROZEN, write_document
from tests.support.frozen.engine import build_images, freeze_objects, new_run
from tests.support.frozen.engine_scenario import EngineScenario
from tests.support.frozen.option_files import freeze_option_files
from tests.support.frozen.process import freeze_files, list_values
from tests.support.frozen.released_server import ReleasedServer
from tests.support.frozen.scenario import Scenario
from tests.support.frozen.swarm import freeze_swarm_backend, freeze_swarm_backup
from tests.support.frozen.view import PASSWORDS, call_admin, observe, run_upstream
from tests.support.middleware_rig import make_basic_auth_header

_DOCKER_BACKUPS = ("1.2.0", "1.4.0", "1.5.0", "1.14.0")
"""The first release with each format of a backup, and the last one before 2.0."""


def observe_settled(lb: LoadBalancer, outline: dict[str, Any]) -> dict[str, Any]:
    """Return the view once each service has only running replicas, all of one version."""

    def is_settled() -> bool:
        if "hostnames" in outline:
            return True

        services = observe(lb, {**outline, "requests": ()})["services"]
        states = [
            {*service["replicas"].values(), *service.get("workers", {}).values()}
            for service in services.values()
            if "replicas" in service
        ]
        is_running = all(len(state) == 1 and state.pop().endswith(", up") for state in states)
        deployments = (call_admin(lb, "GET", f"/lb/services/{name}/deploy") for name in services)
        return is_running and all(
            deployment["state"] in ("idle", "done", "rolled-back", "failed") for deployment in deployments
        )

    try:
        eventually(is_settled, "the services have settled")
    except AssertionError as error:
        error.add_note(str(observe(lb, outline)))
        raise
    return observe(lb, outline)


def deploy_services(lb: ReleasedServer, scenario: Scenario) -> None:
    """Give the services of a new server their history."""
    outline = scenario.build_outline()
    observe_settled(lb, outline)
    lb.run("deploy", "--service", "default", "--env", "APP_MARK=deployed", "--bake", "0")
    call_admin(lb, "POST", "/lb/services/default/add", {"n": 1, "hostnames": ["extra"]})

    if scenario.has("1.1.0"):
        for number in (1, 2):
            with chdir(scenario.write_shop(number)):
                lb.run("up")
        for is_broken in (False, True):
            with chdir(scenario.write_blog(is_broken=is_broken)):
                lb.run("up", status=int(is_broken))
    else:
        code = ("--folder", str(scenario.write_shop(2))) if scenario.has("1.0.1") else ()
        lb.run("deploy", "--service", "shop", "--env", "APP_KEY=key-2", "--bake", "0", *code)

    if scenario.has("1.2.0"):
        place_order(lb, "shop.test")


def place_order(lb: LoadBalancer, host: str) -> None:
    headers = {"Host": host, **make_basic_auth_header("ann", PASSWORDS["ann"])}
    assert lb.call("POST", "/", None, headers).status == 200


def freeze_process_backend(release: str, root: Path) -> None:
    folder = FROZEN / "process" / release
    with run_upstream() as upstream_port:
        scenario = Scenario(release, root, upstream_port)
        scenario.write_server()
        outline = scenario.build_outline()

        lb = ReleasedServer(release, root)
        values = list_values(root, lb.port) | {"UPSTREAM_PORT": str(upstream_port)}

        with lb:
            deploy_services(lb, scenario)
            expected = {"started": observe_settled(lb, outline)}
            if scenario.has("1.2.0"):
                lb.run("backup", str(root / "backup.tar"))
                freeze_backup(root / "backup.tar", folder, values)
        write_document(folder / "state.json", freeze_files(root, "server", "state"), values)

        with lb:
            observe_settled(lb, outline)
            for service in ("default", "shop"):
                lb.run("rollback", "--service", service)
            expected["rolled_back"] = observe_settled(lb, outline)
        write_document(folder / "expected.json", expected, values)


def deploy_containers(lb: ReleasedServer, scenario: EngineScenario) -> None:
    """Give the services of a new Docker server their history."""
    call_admin(lb, "POST", "/add", {"n": 1, "hostnames": [f"test-{scenario.run}-1"]})
    observe_settled(lb, scenario.build_outline())
    if scenario.has("0.2.0"):
        lb.run("deploy", "--env", "APP_MARK=deployed", "--bake", "0")

    if scenario.has("1.1.0"):
        with chdir(scenario.write_shop(1)):
            lb.run("up")
        if scenario.has("1.4.0"):
            place_order(lb, "shop.test")
        with chdir(scenario.write_shop(2)):
            lb.run("up", *(["--yes"] if scenario.has("1.4.0") else []))
    elif scenario.has("1.0.0"):
        options = ("--service", scenario.shop, "--env", "APP_KEY=key-2", "--bake", "0")
        lb.run("deploy", f"frozen-{scenario.run}:2", *options)

    place_order(lb, "other.test")
    if scenario.has("1.0.0") and not scenario.has("1.4.0"):
        place_order(lb, "shop.test")


def freeze_docker_backend(release: str, root: Path) -> None:
    folder = FROZEN / "docker" / release
    with new_run() as run:
        scenario = EngineScenario(release, root, run)
        scenario.write_server()
        outline = scenario.build_outline()

        lb = ReleasedServer(release, root)
        values = list_values(root, lb.port) | build_images(run, root) | {"RUN": run}

        with lb:
            deploy_containers(lb, scenario)
            expected = {"started": observe_settled(lb, outline)}
            objects, anonymous = freeze_settled_objects(run)
            files = freeze_files(root, "server", "state")
            write_document(folder / "state.json", {"files": files, **objects}, values | anonymous)
            if release in _DOCKER_BACKUPS:
                lb.run("backup", str(root / "backup.tar"))
                freeze_backup(root / "backup.tar", folder, values | anonymous)

            if scenario.has("1.0.0"):
                for service in ("default", scenario.shop):
                    lb.run("rollback", "--service", service)
            elif scenario.has("0.2.0"):
                lb.run("rollback")

            if scenario.has("0.2.0"):
                expected["rolled_back"] = observe_settled(lb, outline)

        # Releases before 1.1 gave each container new anonymous volumes. A rollback now keeps the data.
        if scenario.has("0.2.0") and not scenario.has("1.1.0"):
            expected["rolled_back"]["requests"]["other.test/"]["body"]["orders"] = "one teapot"
        write_document(folder / "expected.json", expected, values)


def freeze_settled_objects(run: str) -> tuple[dict[str, Any], dict[str, str]]:
    def has_only_replicas() -> bool:
        names = docker("ps", "--all", "--format={{.Names}}", f"--filter=name={run}")
        return not re.search("-(former|next|gone)-", names)

    eventually(has_only_replicas, "the replaced containers are gone")
    return freeze_objects(run)


def freeze_case(name: str, root: Path) -> None:
    CASES[name](root)


_FREEZERS = {
    "cases": freeze_case,
    "compose": freeze_compose_project,
    "credentials": freeze_credentials,
    "swarm": freeze_swarm_backend,
    "swarm-backups": freeze_swarm_backup,
    "options": freeze_option_files,
    "process": freeze_process_backend,
    "docker": freeze_docker_backend,
}


@click.command(help=__doc__)
@click.argument("kind", type=click.Choice(list(_FREEZERS)))
@click.argument("releases", nargs=-1, required=True)
def main(kind: str, releases: tuple[str, ...]) -> None:
    for release in releases:
        with tempfile.TemporaryDirectory(prefix="frozen-") as name, chdir(name):
            root = Path(name).resolve()
            _FREEZERS[kind](release, root)
        click.echo(f"froze {kind} {release}")


if __name__ == "__main__":
    main()
