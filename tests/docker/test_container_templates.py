"""Replicas that are cloned from a container of the real Docker Compose."""

import json
from typing import Any

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.user_project import SECRET, UserProject
from tests.support.harness import eventually, request

WITH_MANY_KEYS = """\
services:
  web: &web
    build: .
    cap_add: [NET_BIND_SERVICE]
    cap_drop: [ALL]
    command: web
    configs: [{source: settings, target: /etc/settings}]
    cpu_shares: 512
    cpus: 1
    devices: ["/dev/null:/dev/sink"]
    dns: [127.0.0.1]
    dns_opt: ["timeout:1"]
    dns_search: [example.test]
    domainname: example.test
    entrypoint: [python, -u, /app.py]
    env_file: secrets.env
    environment: {EMPTY: "", PORT: none, PRICE: 5$$}
    extra_hosts: ["one:127.0.0.2", "two:127.0.0.3"]
    group_add: ["2000"]
    healthcheck: {test: [CMD, test, -r, /run/secrets/key], interval: 1h, timeout: 20s, retries: 2}
    init: true
    labels: {team: shop}
    logging: {driver: json-file, options: {max-size: 1m}}
    mem_limit: 200m
    mem_reservation: 50m
    networks: {front: {aliases: [shop]}, back: {}}
    oom_score_adj: 100
    pids_limit: 100
    ports: ["127.0.0.1:${PORT}:8000"]
    read_only: true
    restart: always
    secrets: [key]
    security_opt: ["no-new-privileges:true"]
    shm_size: 32m
    stdin_open: true
    stop_grace_period: 7s
    stop_signal: SIGINT
    sysctls: {net.core.somaxconn: 512}
    tmpfs: ["/tmp:size=1m"]
    tty: true
    ulimits: {nofile: {soft: 512, hard: 1024}, core: 0}
    user: "1000:1000"
    volumes: [data:/data, ./db:/db:ro, {type: tmpfs, target: /cache}]
    working_dir: /tmp
  worker:
    <<: *web
    command: worker
    hostname: jobs
    networks: [back]
    ports: []
configs: {settings: {file: release}}
secrets: {key: {file: release}}
networks: {front: {}, back: {}}
volumes: {data: {}}
"""

WITH_WORKER_AND_STORE = """\
services:
  web:
    build: .
    command: web
    env_file: secrets.env
    ports: ["127.0.0.1:${PORT}:8000"]
    depends_on: [db]
  worker: {build: ., command: worker}
  db: {build: db, command: store, volumes: [data:/data]}
volumes: {data: {}}
"""


def inspect(container: str) -> dict[str, Any]:
    """Return what `docker inspect` says about a container's configuration, as a flat mapping.

    Compose fills some lists in random order, so those of `HostConfig` and the variables are sorted.
    """
    details = json.loads(docker("container", "inspect", container))[0]
    flat = {key: details[key] for key in ("Name", "Image", "Path", "Args", "AppArmorProfile")}
    flat |= {f"Config.{key}": value for key, value in details["Config"].items()}
    flat |= {f"Labels.{key}": value for key, value in flat.pop("Config.Labels").items()}
    unordered = {f"HostConfig.{key}": value for key, value in details["HostConfig"].items()}
    unordered |= {"Mounts": details["Mounts"], "Config.Env": details["Config"]["Env"]}
    for key, value in unordered.items():
        flat[key] = sorted(value, key=json.dumps) if isinstance(value, list) else value
    for name, endpoint in details["NetworkSettings"]["Networks"].items():
        flat[f"Networks.{name}"] = {key: endpoint[key] for key in ("Links", "DriverOpts")}
        flat[f"Aliases.{name}"] = {*endpoint["Aliases"], flat["Config.Hostname"]} - {details["Id"][:12]}
    return flat


def list_differences(original: dict[str, Any], clone: dict[str, Any]) -> dict[str, Any]:
    """Return the clone's value for each key that differs, except the labels of the two managers."""
    for label in ("project", "service"):
        assert clone[f"Labels.com.docker.compose.{label}"] == original[f"Labels.com.docker.compose.{label}"]
    return {
        key: clone.get(key)
        for key in original.keys() | clone.keys()
        if original.get(key) != clone.get(key)
        and not key.startswith(("Labels.com.docker.compose.", "Labels.loadbalancer."))
    }


@pytest.mark.long  # `test_compose_differential.py` also compares with plain Compose.
def test_a_replica_equals_the_container_of_compose_except_as_documented(project: UserProject) -> None:
    project.write("compose.yaml", WITH_MANY_KEYS)
    project.compose("up", "--detach")
    web, worker = (inspect(f"{project.name}-{service}-1") for service in ("web", "worker"))

    project.loadbalancer("up", "web", "--worker", "worker")
    # A replica's name gets a prefix if another project has taken it.
    rows = project.list_replicas("web", '{{.Label "loadbalancer.hostname"}}={{.Names}}')
    names = dict(row.split("=") for row in rows)
    no_restart = {"Name": "no", "MaximumRetryCount": 0}
    assert list_differences(web, inspect(names["web-1"])) == {
        "Name": f"/{names['web-1']}",
        "Config.Hostname": "web-1",
        f"Aliases.{project.name}_front": {"web-1"},
        f"Aliases.{project.name}_back": {"web-1"},
        "Labels.team": None,
        "Labels.traefik.enable": "false",
        "Config.ExposedPorts": None,
        "HostConfig.PortBindings": {},
        "HostConfig.RestartPolicy": no_restart,
        "Config.Image": web["Image"],
    }
    assert list_differences(worker, inspect(names["web-worker-1"])) == {
        "Name": f"/{names['web-worker-1']}",
        f"Aliases.{project.name}_back": {"web-worker-1", "jobs", "worker", f"{project.name}-worker-1"},
        "Config.Image": worker["Image"],
    }
    assert inspect(f"{project.name}-web-1")["Labels.team"] == "shop"
    assert request(project.port, "GET", "/").json == {"release": "one", "secret": SECRET}


@pytest.mark.long
def test_the_current_version_returns_after_a_reboot(project: UserProject) -> None:
    project.write("compose.yaml", WITH_WORKER_AND_STORE)
    project.loadbalancer("up", "web", "--worker", "worker")
    project.write("release", "two")
    project.compose("build", "web", "worker")  # The images' names no longer belong to the current version.
    project.add_row()

    services = [f"{project.name}-{service}-1" for service in project.list_services()]
    docker("kill", *services, *project.list_replicas("web"))
    docker("start", *services)  # The engine starts no replica, because they have no restart policy.

    def list_releases() -> list[str]:
        running = docker("ps", "--quiet", f"--filter=label=loadbalancer.fleet={project.name}-web.web").split()
        return [docker("exec", id, "cat", "/release") for id in running]

    eventually(lambda: project.get_release() == "one", "the version from before the reboot serves", 120)
    eventually(lambda: list_releases() == ["one", "one"], "the worker runs that version too")
    assert request(project.port, "GET", "/").json["secret"] == SECRET
    project.check_rows()
    assert "s3cret" not in docker("logs", f"{project.name}-web-1")

    project.compose("down", "--remove-orphans")
    assert project.list_replicas("web") == []
