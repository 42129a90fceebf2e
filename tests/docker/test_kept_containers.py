"""Data outside volumes is served, or kept and named, unless its loss had consent."""

import json
import random
import re
from contextlib import chdir
from itertools import count

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.docker.user_project import BASE_IMAGE
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually, loadbalancer

APP = """\
import json, os, pathlib, signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps([int(file.stem) for file in pathlib.Path("notes").glob("*")]).encode())

    def do_POST(self):
        pathlib.Path("notes").mkdir(exist_ok=True)
        pathlib.Path(f"notes{self.path}.json").write_text("{}")
        self.do_GET()

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""

DOCKERFILE = f"""\
FROM {BASE_IMAGE}
WORKDIR /app
COPY app.py .
CMD ["sh", "-c", "date > config.json; sleep 0.1; exec python app.py"]
"""


class Site:
    """A project that stores each write in a file of unknown kind, and generates another at each start."""

    def __init__(self, name, directory):
        self.name, self.directory = name, directory
        self.lb = LoadBalancer("--empty", "--backend", "docker", "--fleet", name, replicas=None)
        self.numbers = count(1)
        self.keys = {"image": name, "replicas": 1, "policy": "round-robin", "bake": 0, "skew-window": 0}

    def run(self, command, *arguments):
        with chdir(self.directory):
            return loadbalancer(command, "--url", url_of(self.lb), *arguments)

    def up(self, *options, **keys):
        lines = [f"{key} = {json.dumps(value)}" for key, value in (self.keys | keys).items()]
        tables = "[project]", f'name = "{self.name}"', f"[service.{self.name}]"
        (self.directory / "lb.toml").write_text("\n".join([*tables, "web = true", *lines]))
        return self.run("up", *options)

    def deploy(self, *options):
        env = [f"RELEASE={next(self.numbers)}"]
        if (result := self.up(*options, env=env)).returncode == 0:
            self.keys["env"] = env
        return result

    def write(self):
        number = next(self.numbers)
        assert self.lb.call("POST", f"/{number}").status == 200
        return number

    def list_served(self):
        responses = [self.lb.call("GET", "/") for _ in range(2 * len(self.lb.members()))]
        return {number for response in responses if response.status == 200 for number in response.json}

    def list_named(self):
        problems = json.loads(self.run("status", "--json").stdout)["status"]["problems"]
        return set(re.findall(r"[\w-]+-kept-[0-9a-f]{12}", json.dumps(problems)))

    def list_containers(self, marker=""):
        label = f"label=loadbalancer.fleet={self.name}.{self.name}"
        names = docker("ps", "--all", "--filter", label, "--format", "{{.Names}}").split()
        return {name for name in names if marker in name}

    def wait_until_judged(self):
        eventually(lambda: not self.list_containers("-left-"), "each container has been inspected")

    def wait_until_serving(self, after, replicas):
        for replica in replicas:
            self.lb.wait_for(LogCode.REPLICA_UP, after=after, replica=replica)


@pytest.fixture
def site(fleet, tmp_path):
    write_files(tmp_path, {"app.py": APP, "Dockerfile": DOCKERFILE})
    docker("build", "--tag", fleet, str(tmp_path))
    site = Site(fleet, tmp_path)
    try:
        with site.lb:
            assert_succeeds(site.up())
            yield site
    finally:
        loadbalancer("destroy", fleet, "--backend", "docker", "--yes")
        docker("rmi", "--force", fleet)
        docker("volume", "rm", "--force", f"{fleet}-notes")
    assert site.list_containers() == set()


class Events:
    """Each event returns the writes whose loss it has consented to, if any, once the site serves again."""

    def __init__(self, site, rng):
        self.site, self.lb, self.rng = site, site.lb, rng

    def _pick(self):
        return self.rng.choice(sorted(self.lb.members()))

    def crash(self):
        mark, replica = self.lb.mark(), self._pick()
        docker("kill", self.lb.state()[replica]["id"])
        self.site.wait_until_serving(mark, [replica])

    def restart(self):
        assert_succeeds(self.site.run("restart", self._pick()))

    def shut_down(self):
        mark, replicas = self.lb.mark(), self.lb.members()
        self.lb.stop()
        self.lb.start()
        self.site.wait_until_serving(mark, replicas)

    def reboot(self):
        mark, replicas = self.lb.mark(), self.lb.state()
        self.lb.kill()
        docker("kill", *(replica["id"] for replica in replicas.values()))
        self.lb.start()
        self.site.wait_until_serving(mark, replicas)

    def replace_replica(self):
        replica = self._pick()
        assert self.lb.call("POST", "/add", {"n": 1}).status == 200
        assert self.lb.call("DELETE", "/rm", {"n": 1, "hostnames": [replica]}).status == 200

    def scale_up(self):
        assert_succeeds(self.site.run("scale", str(len(self.lb.members()) + 1), "--yes"))

    def scale_down_without_consent(self):
        assert self.site.run("scale", "0").error_code is ErrorCode.CONFIRMATION_REQUIRED

    def down_and_up(self):
        assert_succeeds(self.site.run("down", "--yes"))
        assert_succeeds(self.site.up())

    def deploy_without_consent(self):
        assert self.site.deploy().error_code is ErrorCode.CONFIRMATION_REQUIRED

    def fail_to_deploy(self):
        assert self.site.up("--yes", command="false", **{"update-order": "stop-first"}).returncode == 1

    def deploy_with_consent(self):
        served = self.site.list_served()
        assert_succeeds(self.site.deploy("--yes"))
        return served


def read_notes(container):
    return set(map(int, re.findall(r"/app/notes/(\d+)\.json", docker("diff", container))))


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 6))])
def test_no_acknowledged_write_disappears_in_random_events(site, seed):
    rng = random.Random(seed)
    events = Events(site, rng)
    moving = [events.replace_replica, events.down_and_up]
    others = [events.crash, events.restart, events.shut_down, events.reboot, events.scale_up]
    others += [events.scale_down_without_consent, events.deploy_without_consent]
    others += [events.fail_to_deploy, events.deploy_with_consent]
    owed = set()

    for event in rng.sample([*moving, *others], len(moving) + len(others)):
        name = event.__name__
        owed |= {site.write() for _ in site.lb.members()}
        served = site.list_served()
        owed -= event() or set()

        # Only the removal of a replica may move its writes from the site to a stopped container.
        if event not in moving:
            eventually(lambda due=served & owed: due <= site.list_served(), f"the writes survive {name}")
        eventually(
            lambda due=owed: due <= site.list_served().union(*map(read_notes, site.list_named())),
            f"each write is served or named after {name}",
        )


def test_only_data_without_consent_accumulates(site):
    site.write()
    assert "is stopped and kept" in site.run("rm", "1").stderr
    assert site.lb.call("POST", "/add", {"n": 1}).status == 200
    site.wait_until_judged()
    (kept,) = site.list_named()
    assert f"docker cp {kept}:" in " ".join(site.run("status", "--once").stderr.split())

    # What the entry point generates again after a crash does not make the deployments ask.
    Events(site, random.Random(1)).crash()
    for _ in range(3):
        assert_succeeds(site.deploy())
    site.write()
    assert_succeeds(site.deploy("--yes"))

    site.lb.wait_for(LogCode.CONTAINER_DELETED)
    eventually(lambda: len(site.list_containers()) == 5, "one serves, one has data, and three others stay")
    site.wait_until_judged()
    assert site.list_named() == {kept}

    docker("rm", kept)
    assert site.list_named() == set()


def test_release_command_may_not_leave_its_database_behind(site):
    migrate = {"release-command": "sh -c 'mkdir -p db; echo 1 > db/shop.db'", "env": ["A=1"]}
    before = site.list_containers()

    refused = site.up(**migrate)
    assert refused.returncode == 1
    (kept,) = site.list_named()
    output = " ".join((refused.stdout + refused.stderr).split())
    assert all(text in output for text in (kept, "`volume`", 'disposable = ["/app/db/"]'))
    assert site.list_containers() == {*before, kept}

    # Each way out works at once, and what the entry point generates is no reason to keep a container.
    docker("rm", kept)
    assert_succeeds(site.up(**migrate, disposable=["/app/db/"]))
    assert_succeeds(site.up(**migrate, volume=[f"{site.name}-notes:/app/db"]))
    assert site.list_containers("release") == set()


def test_run_names_the_container_with_its_files(site):
    result = site.run("run", "--", "true")
    assert result.returncode == 0
    assert "warning" not in result.stderr
    assert site.list_containers("run-") == set()

    result = site.run("run", "--", "sh", "-c", "echo 1 > orders.json; exit 3")
    (kept,) = site.list_named()
    assert result.returncode == 3
    assert kept in result.stderr
    assert "/app/orders.json" in docker("diff", kept)


def test_add_asks_before_it_splits_the_data(site):
    site.write()
    assert site.run("add", "1").error_code is ErrorCode.CONFIRMATION_REQUIRED
    assert len(site.lb.members()) == 1

    assert_succeeds(site.run("add", "1", "--yes"))
    assert len(site.lb.members()) == 2


def test_restart_keeps_a_file_in_a_hidden_directory(site):
    assert_succeeds(site.run("exec", "--", "sh", "-c", "mkdir ~/.shop; echo 7 > ~/.shop/orders.json"))
    assert_succeeds(site.run("restart"))
    assert_succeeds(site.run("exec", "--", "grep", "-q", "7", "/root/.shop/orders.json"))


def test_rollback_says_that_the_kept_container_is_back(site):
    number = site.write()
    assert_succeeds(site.deploy("--yes"))
    eventually(lambda: site.list_containers("-old-"), "the container has left")

    result = site.run("rollback")
    assert_succeeds(result)
    assert "with its data" in result.stdout + result.stderr
    assert site.list_served() == {number}


def test_forget_asks_and_the_next_service_starts_empty(site):
    site.write()
    assert_succeeds(site.run("down", "--yes"))
    (kept,) = site.list_named()

    refused = site.run("forget", site.name)
    assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
    assert kept in refused.stderr
    assert site.list_containers() == {kept}

    assert_succeeds(site.run("forget", site.name, "--yes"))
    assert site.list_containers() == set()
    assert_succeeds(site.up())
    assert site.list_served() == set()


def test_volume_is_seeded_and_restored_beside_kept_containers(site):
    number = site.write()
    assert_succeeds(site.up(volume=[f"{site.name}-notes:/app/notes"]))
    site.wait_until_judged()
    assert (site.list_served(), site.list_named()) == ({number}, set())

    backup = str(site.directory / "site.backup")
    assert_succeeds(site.run("backup", backup))
    site.write()
    assert_succeeds(site.up(volume=[f"{site.name}-notes:/app/notes"], env=["RELEASE=next"]))
    eventually(lambda: len(site.list_containers("-old-")) == 3, "kept containers mount the volume")
    assert_succeeds(site.run("restore", backup, "--project", site.name, "--yes"))
    assert site.list_served() == {number}

    assert_succeeds(site.run("down"))
    assert_succeeds(site.run("forget", site.name))
    docker("volume", "rm", f"{site.name}-notes")
