"""Follows the Django tutorial in docs/guides/django.md without Docker."""

import os
import shutil
import subprocess
import uuid
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.support.django_tutorial import TutorialProject, find_block, make_project_file
from tests.support.harness import free_port

DATABASE_URL = os.environ.get("TEST_DATABASE_URL", "")


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.skipif(
    not (DATABASE_URL and all(map(shutil.which, ("uv", "psql", "redis-server")))),
    reason="needs uv, psql, redis-server and TEST_DATABASE_URL",
)
def test_django_tutorial_without_docker(tmp_path: Path) -> None:
    shop = TutorialProject(tmp_path, free_port())
    shop.env["XDG_STATE_HOME"] = str(tmp_path / "state")
    shop.create()

    # The test's own PostgreSQL and Redis servers replace the packages that the guide installs.
    _, create_database = find_block("sudo apt").splitlines()
    name, redis_port = f"shop_{uuid.uuid4().hex[:8]}", free_port()
    psql = f"psql {DATABASE_URL}"
    with ExitStack() as stack:

        def start(command: str) -> None:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"], cwd=shop.server_folder, env=shop.env
            )
            stack.enter_context(process)
            stack.callback(process.terminate)

        shop.run(create_database.replace("shop", name).replace("sudo -u postgres psql", psql))
        stack.callback(shop.run, f"{psql} -c 'DROP DATABASE {name} WITH (FORCE)' -c 'DROP USER {name}'")
        script = (
            find_block(r"printf '\n%s\n' DATABASE_URL")
            .replace("shop", name)
            .replace(":6379", f":{redis_port}")
        )
        shop.run(script.replace("127.0.0.1:5432", urlsplit(DATABASE_URL).netloc.rpartition("@")[2]))
        start(f"redis-server --bind 127.0.0.1 --port {redis_port}")
        start(f"loadbalancer serve --empty --port {shop.port}")
        shop.deploy_and_roll_back(make_project_file(with_docker=False))
