"""`up` on a Compose project that has its own nginx in front of the web service."""

from analysis.harness.docker_cli import docker
from tests.support.docker.user_project import BASE_IMAGE, UserProject
from tests.support.harness import eventually, request

COMPOSE_FILE = """\
x-loadbalancer: {bake: 1}
services:
  nginx:
    build: nginx
    ports: ["127.0.0.1:${PORT}:80"]
    depends_on: [web]
  web:
    build: .
    command: web
    expose: [8000]
    depends_on: [db]
  db:
    build: db
    command: store
    volumes: [data:/data]
  crawler:
    build: db
    command: worker
    depends_on: [web]
volumes:
  data:
"""

NGINX_DOCKERFILE = f"""\
FROM {BASE_IMAGE}
RUN apt-get update -qq && apt-get install -qq --yes --no-install-recommends nginx-light
COPY nginx.conf /etc/nginx/
CMD ["nginx", "-g", "daemon off;"]
"""

NGINX_CONFIG = "events {} http { server { listen 80; location / { proxy_pass http://web:8000; } } }"


def wait_until_serving(project: UserProject) -> None:
    def is_serving() -> bool:
        try:
            return request(project.port, "GET", "/rows").status == 200
        except OSError:
            return False

    eventually(is_serving, "nginx reaches the application")


def test_nginx_stays_in_front_and_restarts_only_with_the_load_balancer(project: UserProject) -> None:
    (project.directory / "nginx").mkdir()
    project.write("nginx/Dockerfile", NGINX_DOCKERFILE)
    project.write("nginx/nginx.conf", NGINX_CONFIG)
    project.write("compose.yaml", COMPOSE_FILE)
    project.compose("up", "--detach", "nginx")
    wait_until_serving(project)
    project.add_row()
    assert project.list_services() == ["db", "nginx", "web"]
    before_takeover = project.get_start("nginx")

    project.loadbalancer("up", "web")
    assert project.list_services() == ["crawler", "db", "nginx", "web"]
    assert docker("inspect", "--format={{.State.Running}}", f"{project.name}-crawler-1") == "true"
    # The load balancer often gets the address that nginx already knows, so a response proves no restart.
    after_takeover = project.get_start("nginx")
    assert after_takeover != before_takeover
    wait_until_serving(project)

    with project.steady_requests():
        project.write("release", "two")
        project.loadbalancer("up")
        assert project.get_release() == "two"
    assert project.get_start("nginx") == after_takeover

    # A global option needs a new container for the load balancer.
    project.write("compose.override.yaml", "x-loadbalancer: {max-body: 1000}")
    project.loadbalancer("up")
    assert project.get_start("nginx") != after_takeover
    wait_until_serving(project)
    assert request(project.port, "POST", "/", b"x" * 1001).status == 413
    project.check_rows()
