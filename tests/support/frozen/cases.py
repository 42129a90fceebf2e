"""Freezes the states that only one release could store, in `tests/frozen/cases`.

Their tests say what each must give.
"""

from collections.abc import Iterator
from contextlib import chdir, contextmanager
from functools import partial
from pathlib import Path

from analysis.harness.load_balancer import eventually
from tests.support.fake_compose import compose_up
from tests.support.fake_engine import FakeEngine
from tests.support.folders import write_files
from tests.support.frozen.backups import freeze_backup
from tests.support.frozen.compose import freeze_whole_project
from tests.support.frozen.documents import FROZEN, write_document
from tests.support.frozen.engine import DOCUMENT_LABEL, decode_text
from tests.support.frozen.process import freeze_files, list_values
from tests.support.frozen.released_server import ReleasedServer, install_release
from tests.support.frozen.scenario import APP, TIMEOUTS, USERS, Scenario
from tests.support.frozen.view import call_admin, run_upstream, visit

_SHOP = f'[service.shop]\nhost = "shop.test"\nfolder = "."\ncommand = "python3 -S app.py"\n{TIMEOUTS}\n'
_PASSWORD = f"basic-auth = ['{USERS['ann']}']"


def write_shop(root: Path, code: int, keys: str) -> Path:
    files = {"app.py": APP.replace("CODE", str(code)), "lb.toml": f"{_SHOP}replicas = 2\n{keys}\n"}
    return write_files(root / "shop", files)


@contextmanager
def _run_and_freeze(name: str, release: str, root: Path, **values: str) -> Iterator[ReleasedServer]:
    with ReleasedServer(release, root) as lb:
        yield lb

    files = freeze_files(root, "server", "state")
    write_document(FROZEN / "cases" / name / "state.json", files, list_values(root, lb.port) | values)


def freeze_failed_change(root: Path) -> None:
    """A failed change has removed the password, and made `/admin` private. Release 1.2.0 enforced both."""
    write_files(root / "server", {"lb.toml": 'backend = "process"\nempty = true'})
    with _run_and_freeze("failed-change", "1.2.0", root) as lb, chdir(write_shop(root, 1, _PASSWORD)):
        lb.run("up")
        write_shop(root, 2, 'private = ["/admin"]\nenv = ["APP_BROKEN=1"]')
        lb.run("up", status=1)


def freeze_baking_change(root: Path) -> None:
    """Release 1.2.0 is stopped while a version without the password bakes."""
    write_files(root / "server", {"lb.toml": 'backend = "process"\nempty = true'})
    with _run_and_freeze("baking-change", "1.2.0", root) as lb, chdir(write_shop(root, 1, _PASSWORD)):
        lb.run("up")
        write_shop(root, 2, "bake = 600")
        with lb.start_command("up") as client:
            deployment = partial(call_admin, lb, "GET", "/lb/services/shop/deploy")
            try:
                eventually(lambda: deployment()["state"] == "baking", "the version bakes")
            finally:
                client.kill()


def freeze_upstream_headers(root: Path) -> None:
    """Release 1.0.2 has moved from one external server to another, each with its own key."""

    def configure(port: int, key: str) -> None:
        text = f'upstream = ["http://127.0.0.1:{port}"]\nrequest-header = ["X-Key: {key}"]\n{TIMEOUTS}\n'
        write_files(root / "server", {"lb.toml": f"{text}skew-window = 0\n"})

    with run_upstream() as first, run_upstream() as second:
        configure(first, "first")
        ports = {"FIRST_PORT": str(first), "SECOND_PORT": str(second)}
        with _run_and_freeze("upstream-headers", "1.0.2", root, **ports) as lb:
            eventually(lambda: visit(lb, "other.test/")["status"] == 200, "the first server responds")
            configure(second, "second")
            lb.run("apply", str(root / "server/lb.toml"))


def freeze_policy_file(root: Path) -> None:
    """Release 1.8.0 has a policy that picks the last replica, and `shop-3` has the weight 0."""
    table = f"""\
[service.shop]
command = "sh -c 'APP_NAME=$HOSTNAME exec python3 -S app.py'"
replicas = 3
weights = "shop-3=0"
policy = "last.py"
{TIMEOUTS}
"""
    policy = "def pick(key, replicas):\n    return replicas[-1]\n"
    write_files(root / "server", {"lb.toml": table, "last.py": policy, "app.py": APP.replace("CODE", "1")})

    with _run_and_freeze("policy-file", "1.8.0", root) as lb:
        eventually(lambda: visit(lb, "shop.test/")["status"] == 200, "the shop serves")
        lb.run("backup", str(root / "backup.tar"))
        freeze_backup(root / "backup.tar", FROZEN / "cases/policy-file", list_values(root, lb.port))


def freeze_moved_server(root: Path) -> None:
    """Release 1.14.0 has stopped the shop for a move, and `down` has removed the blog.

    The shop has written a line of output, and the server's own service has a ring file.
    """
    ring = "SLOTS = 37\n\ndef hash_point(i, j):\n    return 7 * i + 9 * j\n"
    table = f'command = "python3 -S app.py"\nreplicas = 1\nring = "ring.py"\n{TIMEOUTS}\n'
    write_files(root / "server", {"lb.toml": table, "ring.py": ring, "app.py": APP.replace("CODE", "0")})

    shop = write_shop(root, 1, 'persist = ["data"]')
    write_files(shop, {"app.py": f'print("first start", flush=True)\n{APP.replace("CODE", "1")}'})
    blog = Scenario("1.14.0", root, upstream_port=0).write_blog(is_broken=False)

    with _run_and_freeze("moved-server", "1.14.0", root) as lb:
        with chdir(blog):
            lb.run("up")
            lb.run("down", "--yes")
        with chdir(shop):
            lb.run("up")
        assert lb.call("POST", "/", None, {"Host": "shop.test"}).status == 200
        lb.run("backup", str(root / "backup.tar"), "--move")


def freeze_unprefixed_volume(release: str, root: Path, *, is_power_cut: bool) -> None:
    """A release has mounted `data` in a Compose project, without the project's prefix, on a fake engine."""
    with FakeEngine(root) as engine:
        own = compose_up(engine, "shop")
        env = install_release(release, root).env
        with engine.load_balancer(
            "--fleet=shop", "--volume=data:/data:ro", ours=own, replicas=1, env=env
        ) as lb:
            if is_power_cut:
                lb.kill()
                engine.kill("Server-1")
        engine.remove(own)

        volumes = {name: volume["Labels"] or {} for name, volume in engine.volumes.items()}
        for labels in volumes.values():
            if DOCUMENT_LABEL in labels:
                labels[DOCUMENT_LABEL] = decode_text(labels[DOCUMENT_LABEL])

        # A leader lock names a process of the machine.
        objects = {
            "volumes": {
                name: labels for name, labels in volumes.items() if "loadbalancer.fleet" not in labels
            },
            "containers": {
                container.name: {**container.config, "HostConfig": container.host}
                for container in engine.containers.values()
            },
        }
        file = FROZEN / "cases" / f"unprefixed-volume-{release}" / "state.json"
        write_document(file, objects, {"PORT": str(engine.replica_port)})


CASES = {
    "compose-project": freeze_whole_project,
    "failed-change": freeze_failed_change,
    "baking-change": freeze_baking_change,
    "upstream-headers": freeze_upstream_headers,
    "moved-server": freeze_moved_server,
    "policy-file": freeze_policy_file,
    "unprefixed-volume-0.2.0": partial(freeze_unprefixed_volume, "0.2.0", is_power_cut=True),
    "unprefixed-volume-1.0.0": partial(freeze_unprefixed_volume, "1.0.0", is_power_cut=False),
}
