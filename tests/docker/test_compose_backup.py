"""The Compose guide's nightly backup as it is printed, and what `down` says about an anonymous volume."""

import re
import subprocess
from pathlib import Path

from analysis.harness.docker_cli import docker
from tests.support.docker.user_project import UserProject

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "compose.md"

COMPOSE_FILE = """\
services:
  web:
    build: .
    command: store
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: ["uploads:/uploads"]
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres:17
    environment: {POSTGRES_PASSWORD: example}
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, retries: 120}
volumes: {uploads: }
"""


def test_nightly_backup_restores_the_database_and_the_uploads(project: UserProject, tmp_path: Path) -> None:
    def run_script(script: str) -> None:
        script = re.sub("/etc/cron.daily|/var/backups", f"'{tmp_path}'", script)
        script = re.sub("blog(?=[-_])", project.name, script).replace("$(date +%u)", "1")
        subprocess.run(["sh", "-ec", script], check=True)

    def query(text: str) -> str:
        return docker("exec", f"{project.name}-db-1", "psql", "-U", "postgres", "-Atc", text)

    section = GUIDE.read_text().partition("## Back up every night")[2]
    back_up, restore = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[:2]
    project.write("compose.yaml", COMPOSE_FILE)
    project.loadbalancer("up", "web")
    query("create table orders as select 7")
    project.loadbalancer("exec", "--", "install", "-o", "1234", "/dev/null", "/uploads/1.jpg")

    run_script(back_up)
    query("delete from orders")
    project.loadbalancer("exec", "--", "rm", "/uploads/1.jpg")
    run_script(restore)

    assert query("select * from orders").strip() == "7"
    assert "1234" in project.loadbalancer("exec", "--", "stat", "-c", "%u", "/uploads/1.jpg")

    volume = docker("inspect", "-f", "{{range .Mounts}}{{.Name}}{{end}}", f"{project.name}-db-1").strip()
    assert volume in project.loadbalancer("down", status=1)
    project.loadbalancer("down", "--yes")
    docker("volume", "rm", volume)
