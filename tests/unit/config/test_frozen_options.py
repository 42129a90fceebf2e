"""The option files and env files that each release has accepted keep their meaning."""

from pathlib import Path

import pytest

from loadbalancer.config.loader.last_good import load_with_fallback
from loadbalancer.config.values.shell import add_shell
from tests.support.folders import write_files
from tests.support.frozen.documents import FROZEN, list_releases, read_document

pytestmark = pytest.mark.slow


def select_known(new, old):
    """Return the options of `new` that `old` has, also within tables."""
    known = {
        name: select_known(new[name], value) if value and isinstance(value, dict) else new[name]
        for name, value in old.items()
    }

    # An unset `update-order` used to be shown as `start-first`.
    if old.get("update_order"):
        known["update_order"] = known["update_order"] or "start-first"
    return known


@pytest.mark.parametrize("release", list_releases("options", "files.json"))
def test_option_files_keep_their_meaning(tmp_path, monkeypatch, release):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    for example in read_document(FROZEN / "options" / release / "files.json", {"ROOT": str(tmp_path)}):
        write_files(tmp_path, example["files"])
        services = load_with_fallback({}, Path("lb.toml"), {}, []).services

        assert [service.name for service in services] == list(example["services"]), example["files"]
        for service in services:
            old = example["services"][service.name]
            if command := old.get("build_command"):  # It used to get its shell from `up`, not when loaded.
                old["build_command"] = add_shell(command)
            assert select_known(service.settings.model_dump(mode="json"), old) == old, example["files"]
