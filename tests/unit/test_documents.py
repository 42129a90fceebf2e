"""The manual matches the code: options, packages and dependencies."""

import re
from pathlib import Path

import pytest

from loadbalancer.cli.commands.root import serve
from loadbalancer.config.loader.service_tables import ROUTE_FIELDS, SERVICE_FIELDS
from loadbalancer.config.options.cron import CronOptions
from loadbalancer.config.options.process import ProcessOptions
from loadbalancer.config.settings import FLAG_OPTIONS, GLOBAL_OPTIONS, list_env_names, resolve_field
from tests.support.harness import loadbalancer
from tools import command_reference, key_reference

ROOT = Path(__file__).parent.parent.parent
PACKAGES = [
    *sorted(
        str(file.parent.relative_to(ROOT))
        for package in ("loadbalancer", "server")
        for file in ROOT.glob(f"{package}/**/__init__.py")
    ),
    *("analysis", "analysis/simulation", "analysis/simulation/complete", "analysis/simulation/exercises"),
]


def test_command_reference_is_current() -> None:
    text = command_reference.PAGE.read_text(encoding="utf-8")
    assert command_reference.format_page() == text, "run python -m tools.command_reference"


def test_command_reference_links_only_options_with_the_same_meaning() -> None:
    section = command_reference.format_page().partition("### `loadbalancer down`")[2].partition("\n#")[0]
    described, _, linked = section.partition("(#loadbalancer-up)")

    assert "--env-file" in linked
    assert "--env-file" not in described
    assert "--yes" in described  # `up` has this flag too, but with another description.


def test_command_reference_leaves_the_commands_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    # An earlier test may have made Click build the help option already.
    monkeypatch.setattr(serve, "_help_option", None, raising=False)

    command_reference.format_page()

    assert loadbalancer("serve", "-h").returncode == 0


def test_key_reference_is_current() -> None:
    text = key_reference.PAGE.read_text(encoding="utf-8")
    assert key_reference.update_page(text) == text, "run python -m tools.key_reference"


def test_key_reference_has_every_key() -> None:
    documented = re.findall(r"^#### `(?:\w+\.)*([a-z0-9-]+)`$", key_reference.PAGE.read_text(), re.MULTILINE)
    keys = {*GLOBAL_OPTIONS, *SERVICE_FIELDS, *ROUTE_FIELDS}
    keys |= {*ProcessOptions.model_fields, *CronOptions.model_fields}
    assert keys <= {resolve_field(key) for key in documented}


def test_key_reference_repairs_a_stale_entry_and_needs_every_section() -> None:
    current = key_reference.update_page(key_reference.PAGE.read_text(encoding="utf-8"))
    stale = current.replace("Default: `5000`.", "Default: `80`.")
    assert stale != current
    assert key_reference.update_page(stale) == current
    with pytest.raises(ValueError, match="cron"):
        key_reference.update_page(current.replace("<!-- keys: cron -->", ""))


def test_key_reference_refuses_a_key_without_a_section(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(key_reference.GLOBAL_SECTIONS, "admin", "admin-token admin-listen admin-public")

    with pytest.raises(ValueError, match="admin-paths"):
        key_reference.group_keys()


def test_compose_file_passes_every_option() -> None:
    text = (ROOT / "docker-compose.yml").read_text().partition("\n  server:")[0]  # Only the service `lb`.
    (extended,) = re.findall(r"extends:\n +file: (.+)", text)
    passed = set(re.findall(r"^      (LB_[A-Z0-9_]+):", text + (ROOT / extended).read_text(), re.MULTILINE))
    fixed = {"LB_HOST", "LB_PORT"}  # Fixed in the image; LB_PUBLISH sets the published address.
    assert passed == {name for field in FLAG_OPTIONS for name in list_env_names(field)} - fixed


def test_manual_lists_dependencies() -> None:
    text = (ROOT / "docs/design/packages.md").read_text()
    project = (ROOT / "pyproject.toml").read_text()
    for dependency in re.findall(r'^    "([a-z-]+)>=', project, re.MULTILINE):
        assert re.search(rf"\b{dependency}\b", text), dependency


def test_architecture_maps_every_package() -> None:
    mapped = re.findall(r"^[├└]── (\w+)/ ", (ROOT / "docs/architecture.md").read_text(), re.MULTILINE)
    assert set(mapped) == {file.parent.name for file in ROOT.glob("loadbalancer/*/__init__.py")}


@pytest.mark.parametrize("package", PACKAGES)
def test_package_docstring_lists_its_modules(package: str) -> None:
    listed = re.findall(r"^- `(\w+)`: ", (ROOT / package / "__init__.py").read_text(), re.MULTILINE)
    modules = [module.stem for module in (ROOT / package).glob("*.py") if not module.name.startswith("__")]
    subpackages = {file.parent.name for file in (ROOT / package).glob("*/__init__.py")}
    assert sorted(name for name in listed if name not in subpackages) == sorted(modules)
