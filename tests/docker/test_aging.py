"""Ordinary events leave nothing behind on a server whose replicas are containers."""

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.aging import AgingServer
from tests.support.docker.engine import ROOT
from tests.support.docker.registry import FakeRegistry, WritableRegistry, serve_registry
from tests.support.folders import write_files
from tests.support.harness import loadbalancer


class ContainerServer(AgingServer):
    """The site's images come from a registry, and the previews are built."""

    def __init__(self, folder, fleet, repository):
        super().__init__(folder, fleet, "--backend", "docker", "--fleet", fleet)
        self.repository = repository

    def write_context(self, directory, label):
        dockerfile = (
            f"FROM python:3.15-slim\nLABEL test={self.name}\nCOPY plain.py /\n"
            f'ENV HOST=0.0.0.0 VERSION={label}\nCMD ["python", "/plain.py"]\n'
        )
        program = (ROOT / "tests/replicas/plain.py").read_text()
        write_files(self.folder / directory, {"Dockerfile": dockerfile, "plain.py": program})

    def prepare_site(self, label):
        name = f"{self.repository}:{label}"
        self.write_context("pipeline", label)
        docker("build", "--tag", name, str(self.folder / "pipeline"), timeout=300)
        docker("push", name, timeout=300)
        docker("rmi", name)
        return {"image": name}

    def prepare_preview(self, label):
        self.write_context("preview", label)
        return {"build": "."}

    def kill(self, replica_id):
        docker("kill", replica_id)

    def disconnect(self, replica_id):
        template = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}"
        for network in docker("inspect", "--format", template, replica_id).split():
            docker("network", "disconnect", network, replica_id)

    def list_failures(self):
        # After a kill, the engine usually ends the stream of the output first. A disconnected container
        # still runs, so the load balancer always has to interrupt its own read.
        return [self.kill, self.disconnect]

    def list_images(self):
        # The label would not do: the containerd image store may hide the configuration of a pulled image.
        command = "images", "--quiet", "--filter", f"label=test={self.name}"
        built = {*docker(*command).split(), *docker(*command, "--filter", "dangling=true").split()}
        return {*built, *docker("images", "--quiet", self.repository).split()}

    def list_tags(self):
        return set(docker("images", "--format", "{{.Tag}}", self.repository).split())

    def count_outside(self):
        listings = {
            "volumes": ("volume", "ls", "--format", "{{.Name}}"),
            "networks": ("network", "ls", "--format", "{{.Name}}"),
            "containers": ("ps", "--all", "--format", '{{.Label "loadbalancer.fleet"}}'),
            "image tags": ("images", "--format", "{{.Tag}}"),
        }
        counts = {kind: docker(*command).count(self.name) for kind, command in listings.items()}
        pulled = len(self.list_tags())
        return {**counts, "pulled images": pulled, "built images": len(self.list_images()) - pulled}

    def destroy(self):
        env = {"XDG_STATE_HOME": str(self.folder / "state")}
        return loadbalancer("destroy", self.name, "--backend", "docker", "--yes", env=env)


@pytest.fixture
def server(tmp_path, fleet):
    FakeRegistry.pages = {"/v2/": ("application/json", b"{}")}
    with serve_registry(WritableRegistry) as name:
        server = ContainerServer(tmp_path, fleet, name.rpartition(":")[0])
        yield server

    server.destroy()
    if images := server.list_images():
        docker("rmi", "--force", *images)


@pytest.mark.timeout(1800)
def test_nothing_grows_with_the_number_of_events(server):
    with server.lb:
        assert server.find_growth() == {}


def test_pulled_images_stay_exactly_as_long_as_their_versions(server):
    with server.lb as lb:
        for label in ("v1", "v2", "v3"):
            server.up("site", server.name, server.prepare_site(label))
        lb.wait_for(LogCode.IMAGE_REMOVED, image=f"{server.repository}:v1")
        assert server.list_tags() == {"v2", "v3"}

        FakeRegistry.pages = {}  # The registry is down.
        server.run("rollback", "2")
        assert lb.call("GET", "/home", headers={"Host": f"{server.name}.test"}).status == 200

        server.run("down")
        assert server.list_tags() == {"v2", "v3"}

    assert server.destroy().returncode == 0
    assert server.list_tags() == {"v2", "v3"}
    assert server.count_outside()["image tags"] == 0
