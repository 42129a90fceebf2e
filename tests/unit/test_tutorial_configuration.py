"""The Django tutorial's `lb.toml` is valid. The tests that follow the whole tutorial are `long`."""

from pathlib import Path

import pytest

from loadbalancer.cli.project.file import read_services
from loadbalancer.cli.project.lookup import read_project
from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.util.time_slicing import run_in_steps
from tests.support.django_tutorial import find_block, make_project_file


@pytest.mark.parametrize("backend", ["docker", "process"])
async def test_file_describes_the_whole_application(tmp_path: Path, backend: str) -> None:
    text = make_project_file(with_docker=backend == "docker")
    (tmp_path / "lb.toml").write_text(text)
    (tmp_path / ".env").write_text("SECRET_KEY=secret")
    (tmp_path / ".env.db").write_text("POSTGRES_PASSWORD=secret")
    (tmp_path / ".dockerignore").write_text(".env*")
    (tmp_path / "Dockerfile").write_text(find_block("# Dockerfile"))
    tables, _ = read_services(read_project(tmp_path / "lb.toml"), ())
    request = ProjectRequest.model_validate(
        {"services": {table.name: table.to_request() for table in tables}}
    )
    project = await run_in_steps(load_project(request, GlobalOptions.model_validate({"backend": backend})))
    (spec,) = [service.settings.service_spec() for service in project.services if service.name == "shop"]
    assert [process.name for process in spec.processes] == ["worker"]
    assert [job.name for job in spec.cron] == ["nightly"]
    assert not project.notices
    assert spec.static
    application = text[text.index("[service.shop]") :].partition("[service.db]")[0]
    assert len(application.splitlines()) <= 25
