"""Two Compose projects and an lb.toml project on one server, on which `setup` has installed Docker."""

import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.support.docker.systemd_server import ACME_OPTIONS, LOGIN, SITE, SystemdServer, run_server
from tests.support.docker.user_project import BASE_IMAGE
from tests.support.harness import eventually, request
from tests.support.load import background_load

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

PROJECTS = ("shop", "blog", "wiki")

APP = """
import json, pathlib, socket, wsgiref.simple_server

socket.getfqdn = str  # The server would wait for a reverse lookup.

def app(environ, start_response):
    start_response("200 OK", [])
    seen = {name: environ.get("HTTP_" + name) for name in ("HOST", "X_FORWARDED_FOR", "X_FORWARDED_PROTO")}
    return [json.dumps({**seen, "release": pathlib.Path("/release").read_text()}).encode()]

wsgiref.simple_server.make_server("", 8000, app).serve_forever()
"""

DOCKERFILE = f'FROM {BASE_IMAGE}\nCOPY app.py release /\nEXPOSE 8000\nCMD ["python", "/app.py"]\n'


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdServer]:
    with run_server(tmp_path_factory.mktemp("client"), allows_docker=True) as server:
        server.client("setup", LOGIN, *ACME_OPTIONS, "--yes")
        server.load_image(BASE_IMAGE)
        deploy_projects(server)
        yield server


def deploy_projects(server: SystemdServer) -> None:
    for name in PROJECTS:
        folder = server.folder / name
        folder.mkdir(exist_ok=True)
        (folder / "app.py").write_text(APP)
        (folder / "Dockerfile").write_text(DOCKERFILE)
        (folder / "release").write_text(name)
    server.client("init", "--server", LOGIN, "--host", SITE)
    write_compose_file(server.folder / "blog", {"host": "blog.example.com"})
    write_compose_file(server.folder / "wiki", {"host": "wiki.example.com", "acme-email": "me@example.org"})
    for name in PROJECTS:
        server.client("up", project=name)
    wait_until_serving(server)


def write_compose_file(folder: Path, settings: dict[str, str]) -> None:
    web = {"build": ".", "init": True, "ports": ["80:8000"]}
    (folder / "compose.yaml").write_text(json.dumps({"services": {"web": web}, "x-loadbalancer": settings}))


def get_statuses(server: SystemdServer) -> list[int]:
    return [server.get(site=f"{name}.example.com")[0] for name in PROJECTS]


def wait_until_serving(server: SystemdServer) -> None:
    eventually(lambda: get_statuses(server) == [200] * 3, "every site serves", 300)


def test_each_project_has_https_and_sees_the_client(server: SystemdServer) -> None:
    client = server.log_in("echo $SSH_CLIENT").split()[0]
    for name in PROJECTS:
        site = f"{name}.example.com"
        seen = json.loads(server.get(site=site)[1])
        assert seen.pop("X_FORWARDED_FOR").split(", ")[0] == client
        assert seen == {"HOST": site, "X_FORWARDED_PROTO": "https", "release": name}


def test_a_deployment_disturbs_no_project(server: SystemdServer) -> None:
    def get_worst_status() -> int:
        return next((status for status in get_statuses(server) if status != 200), 200)

    with background_load(get_worst_status, clients=1) as statuses:
        for name in ("blog", "shop"):
            (server.folder / name / "release").write_text("second")
            server.client("up", project=name)
            assert "second" in server.get(site=f"{name}.example.com")[1]
            server.client("rollback", project=name)
    print(f"{len(statuses)} requests to each site")
    assert {*statuses} == {200}


def test_dashboard_reaches_a_compose_project(server: SystemdServer) -> None:
    for options in ((), ("--url", "docker://wiki-web-1")):
        with server.start_client("dashboard", "--no-browser", *options, project="wiki") as process:
            try:
                assert process.stdout is not None
                url = urlsplit(process.stdout.readline().strip())
                assert url.port
                headers = {"Host": url.netloc}
                assert request(url.port, "GET", url.path, headers=headers).status == 200
                assert b"wiki.example.com" in request(url.port, "GET", "/lb/services", headers=headers).body
            finally:
                process.terminate()


def test_projects_return_after_a_reboot(server: SystemdServer) -> None:
    server.reboot()
    wait_until_serving(server)


def test_down_frees_only_its_own_host(server: SystemdServer) -> None:
    server.client("down", project="blog")
    services = server.shell("loadbalancer get /lb/services")
    assert "blog" not in services
    assert get_statuses(server)[::2] == [200, 200]

    write_compose_file(server.folder / "blog", {"host": "wiki.example.com"})
    assert "wiki-web" in server.client("up", project="blog", status=1)
    assert not server.shell("docker ps --all --quiet --filter name=blog")

    write_compose_file(server.folder / "blog", {"host": "blog.example.com"})
    server.client("up", project="blog")
    wait_until_serving(server)


def test_setup_names_the_fault_of_docker_and_starts_it(server: SystemdServer) -> None:
    server.shell("systemctl stop docker.socket docker; echo 'no JSON' > /etc/docker/daemon.json")
    try:
        assert "daemon.json" in server.client("setup", LOGIN, "--yes", status=1)
    finally:
        server.shell("rm /etc/docker/daemon.json")

    server.client("setup", LOGIN, "--yes")
    eventually(lambda: server.get()[0] == 200, "the site serves again", 300)
