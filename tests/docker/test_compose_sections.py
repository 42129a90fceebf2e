"""The `x-loadbalancer` sections that `up` does not use, as the real Compose reads their files."""

from pathlib import Path

import pytest

from loadbalancer.cli.compose.checks.unused_sections import check_sections
from loadbalancer.cli.compose.reading.choices import ComposeOptions
from loadbalancer.cli.compose.reading.model import ProjectRefusedError
from loadbalancer.cli.compose.reading.project import load_project

SERVICES = "name: sections\nservices:\n  db: {image: db}\n  web:\n    image: web\n"
SECTION = "x-loadbalancer: {private: /admin}\n"


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def check(project):
    """Return the messages, and whether they are errors."""
    try:
        return check_sections(project, ["web"]), False
    except ProjectRefusedError as error:
        return str(error).splitlines(), True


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
@pytest.mark.parametrize("line", ["private: /admin", "compress: true", "route: {/a: {allow: 10.0.0.1}}"])
def test_an_unused_section_is_named_and_refused_for_a_control(text, places, line):
    Path("compose.yaml").write_text(SERVICES + text.replace("private: /admin", line))
    Path("other.yaml").write_text(f"x-loadbalancer: {{{line}}}\nservices: {{cache: {{image: cache}}}}")

    messages, is_refused = check(load_project(ComposeOptions()))
    assert [message.partition(":")[0] for message in messages] == places
    assert is_refused is (bool(places) and "compress" not in line)


@pytest.mark.parametrize("tag", ["", "!override"])
def test_a_control_survives_an_override_file_or_is_refused(tag):
    Path("compose.yaml").write_text(SERVICES + SECTION)
    Path("compose.override.yaml").write_text(f"x-loadbalancer: {tag} {{compress: true}}")

    project = load_project(ComposeOptions())
    _, is_refused = check(project)
    assert is_refused != ("private" in project.model["x-loadbalancer"])


@pytest.mark.parametrize("levels", [60, 1500])
def test_deep_nesting_is_refused(levels):
    Path("compose.yaml").write_text(f"{SERVICES}x-deep: {'[' * levels}{']' * levels}\n")

    with pytest.raises(ProjectRefusedError, match="50 levels"):
        load_project(ComposeOptions())
