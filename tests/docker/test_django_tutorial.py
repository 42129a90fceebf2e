"""Follows the Django tutorial in docs/guides/run-your-application.md with Docker, up to HTTPS."""

import re
import socket
import ssl
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
import trustme

from analysis.harness.docker_cli import docker, remove_fleet_state
from tests.support.django_tutorial import DOMAIN, TutorialProject, find_block
from tests.support.docker.engine import list_containers
from tests.support.harness import eventually, free_port, request
from tests.support.pebble import INSTALLED, SKIP_REASON

ACME_COMPOSE_FILE = """
services:
  lb:
    environment: {LB_ACME_DIRECTORY: "https://authority:14000/dir", LB_ACME_ROOT: /authority/root.pem}
    volumes: ["./authority:/authority:ro"]
    networks: {default: {aliases: [shop.example.com]}}
  authority:
    image: python:3.13-slim
    command: [/pebble, -config, /authority/pebble.json, -dnsserver, "127.0.0.11:53"]
    environment: {PEBBLE_VA_NOSLEEP: 1, PEBBLE_WFE_NONCEREJECT: 0}
    volumes: ["/usr/bin/pebble:/pebble:ro", "./authority:/authority:ro"]
"""
"""Pebble instead of Let's Encrypt. The engine's name server leads it to the load balancer."""

PEBBLE_CONFIG = """{"pebble": {"listenAddress": "0.0.0.0:14000", "managementListenAddress": "0.0.0.0:15000",
"certificate": "/authority/own.pem", "privateKey": "/authority/own.pem",
"httpPort": 5000, "tlsPort": 5443}}"""


@pytest.fixture
def shop(images: None, tmp_path: Path) -> Iterator[TutorialProject]:
    for image in ("postgres:17", "redis:8"):
        if not docker("images", "--quiet", image):
            pytest.skip(f"no image {image}")
    name = f"lbtest{uuid.uuid4().hex[:8]}"
    project = TutorialProject(tmp_path, free_port())
    project.env["COMPOSE_PROJECT_NAME"] = name
    yield project
    if (project.server_folder / "compose.yaml").exists():
        project.run("cd ../server && docker compose down --volumes --remove-orphans")
    for fleet in (name, f"{name}.shop"):
        if left := list_containers(fleet):
            docker("rm", "--force", *left)
        remove_fleet_state(fleet)
    tags = docker("images", "--format", "{{.Repository}}:{{.Tag}}").split()
    if own := [tag for tag in tags if name in tag]:
        docker("rmi", *own)


@pytest.mark.timeout(1200)
@pytest.mark.skipif(not INSTALLED, reason=SKIP_REASON)
@pytest.mark.long
def test_django_tutorial_with_docker(shop: TutorialProject) -> None:
    shop.create()
    shop.write(
        "../server/compose.yaml", find_block("# ../server/compose.yaml").replace(":5000:", f":{shop.port}:")
    )
    commands = find_block("docker build --tag").splitlines()
    shop.run("\n".join(line for line in commands if not line.endswith(" URL")))  # `images` has built it.
    shop.write("Dockerfile", find_block("# Dockerfile"))
    shop.run(find_block("printf"))
    shop.deploy_and_roll_back(with_docker=True)

    https_port = free_port()
    ports = f'"127.0.0.1:{free_port()}:5000", "127.0.0.1:{https_port}:5443"'
    shop.folder = shop.server_folder  # The remaining steps concern the server.
    override = find_block("# ../server/compose.override.yaml")
    shop.write("compose.override.yaml", override.replace('"80:5000", "443:5443"', ports))
    folder = shop.folder / "authority"
    folder.mkdir()
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "root.pem")
    authority.issue_cert("authority").private_key_and_cert_chain_pem.write_to_path(folder / "own.pem")
    (folder / "pebble.json").write_text(PEBBLE_CONFIG)
    (shop.folder / "authority.yaml").write_text(ACME_COMPOSE_FILE)
    files = "-f compose.yaml -f compose.override.yaml -f authority.yaml"
    shop.run(f"docker compose {files} up -d")
    ask = "import ssl, urllib.request as u; c = ssl._create_unverified_context()"
    ask += "; print(u.urlopen('https://localhost:15000/roots/0', context=c).read().decode())"
    (folder / "issuer.pem").write_text(shop.run(f'docker compose {files} exec authority python -c "{ask}"'))
    context = ssl.create_default_context(cafile=folder / "issuer.pem")
    eventually(lambda: _is_trusted(https_port, context), "the certificate is there")

    secure = f"{DOMAIN}:{https_port}"
    curl = f"curl --silent --cacert authority/issuer.pem --resolve {secure}:127.0.0.1"
    home = f"{curl} https://{secure}/"
    eventually(lambda: shop.run(f"{home} || true") == "Version 1\n", "the application has resumed", 120)
    moved = request(shop.port, "GET", "/admin/", headers={"Host": DOMAIN})
    assert (moved.status, moved.headers["Location"]) == (308, f"https://{DOMAIN}/admin/")

    curl += f" --cookie-jar jar --cookie jar --write-out ' %{{http_code}}' https://{secure}/admin/login/"
    form = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', shop.run(curl))
    assert form
    answer = shop.run(f"{curl} --referer https://{secure}/ --data csrfmiddlewaretoken={form[1]}")
    assert answer.endswith(" 200"), "the form is accepted, and asks for the password"


def _is_trusted(port: int, context: ssl.SSLContext) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port)) as plain:
            context.wrap_socket(plain, server_hostname=DOMAIN).close()
    except OSError:
        return False
    return True
