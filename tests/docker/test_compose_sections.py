"""The `x-loadbalancer` sections that `up` does not use, as the real Compose reads their files."""

from pathlib import Path

import pytest

from loadbalancer.cli.compose.checks.unused_sections import check_sections
from loadbalancer.cli.compose.reading.choices import ComposeOptions
from loadbalancer.cli.compose.reading.project import load_project

SERVICES = "name: sections\nservices:\n  db: {image: db}\n  web:\n    image: web\n"
SECTION = "x-loadbalancer: {private: /admin}\n"


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("text", "places"),
    [
        (SECTION, []),
        ("x-lb: &lb {private: /admin}\nx-loadbalancer: *lb", []),
        ("x-logging: {compress: true}\n# x-loadbalancer: {}", []),
        (f"    {SECTION}", ["services.web.x-loadbalancer"]),
        ("x-load-balancer: {private: /admin}", ["x-load-balancer"]),
        ("x-loadbalancer: {service: {web: {}, db: {private: /admin}}}", ["x-loadbalancer.service.db"]),
        ("include:\r\n\r\n  - other.yaml", ["x-loadbalancer in other.yaml"]),
    ],
)
def test_an_unused_section_is_named(text, places):
    Path("compose.yaml").write_text(SERVICES + text)
    Path("other.yaml").write_text(SECTION + "services: {cache: {image: cache}}")

    notices = check_sections(load_project(ComposeOptions()), ["web"])
    assert [notice.partition(":")[0] for notice in notices] == places


@pytest.mark.parametrize("tag", ["", "!override"])
def test_a_key_survives_an_override_file_or_is_named(tag):
    Path("compose.yaml").write_text(SERVICES + SECTION)
    Path("compose.override.yaml").write_text(f"x-loadbalancer: {tag} {{compress: true}}")

    project = load_project(ComposeOptions())
    is_named = "private" in "".join(check_sections(project, ["web"]))
    assert is_named != ("private" in project.model["x-loadbalancer"])
