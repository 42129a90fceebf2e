"""Which saved state a load balancer with process replicas resumes."""

import json
import shlex
import subprocess
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.folders.store import PERSISTENT_DIRECTORY
from loadbalancer.backends.process.state_location import claim_state
from loadbalancer.errors import BackendError
from tests.support.folders import write_files


def start(folder: Path, port: int, config: Path | None = None, host: str = "127.0.0.1") -> Path:
    """Start and stop a load balancer that saves a state, and return its state file."""
    with claim_state(folder, "default", host, port, config) as location:
        (file := location.get_file("default")).touch()
        return file


def test_state_follows_config_file_to_another_address(tmp_path: Path) -> None:
    (config := tmp_path / "lb.toml").touch()
    first = start(tmp_path, 80, config)
    with capture_logs() as records:
        assert start(tmp_path, 443, config, "0.0.0.0") == first
        assert start(tmp_path, 80, tmp_path / "other.toml") != first
    assert records == []


def test_state_of_earlier_release_is_found_and_then_follows(tmp_path: Path) -> None:
    (legacy := tmp_path / "default-127.0.0.1-80.json").touch()
    assert start(tmp_path, 80, tmp_path / "lb.toml") == legacy
    assert start(tmp_path, 81, tmp_path / "lb.toml") == legacy
    assert start(tmp_path, 81, tmp_path / "renamed.toml") == legacy


def test_state_without_host_in_its_name_is_migrated(tmp_path: Path) -> None:
    (tmp_path / "default-80.json").write_text("kept")
    assert [start(tmp_path, 80, host=host).read_text() for host in ("::1", "127.0.0.2")] == ["kept", ""]


def test_running_load_balancers_never_share_a_state(tmp_path: Path) -> None:
    config = tmp_path / "lb.toml"
    with claim_state(tmp_path, "default", "127.0.0.1", 80, config) as location:
        first, second = location.get_file("default"), start(tmp_path, 81, config)
    assert first != second
    assert [start(tmp_path, port, config) for port in (81, 80)] == [second, first]


def test_warning_names_a_command_that_takes_the_state_over(tmp_path: Path) -> None:
    (legacy := tmp_path / "default-127.0.0.1-80.json").touch()
    (tmp_path / "default-2-127.0.0.1-80.json").touch()
    with capture_logs() as records:
        assert start(tmp_path, 81) != legacy
    (warning,) = records
    assert warning["code"] == LogCode.STATE_NOT_ADOPTED
    command, source, target = shlex.split(warning["remedy"])[-3:]
    assert command == "mv"
    Path(source).rename(target)
    assert start(tmp_path, 81) == legacy


@pytest.mark.parametrize(
    ("fleet", "specs", "warns"),
    [
        ("default", [], False),
        ("default", [{}], False),
        ("default", [{"command": "shop"}, {}], True),
        ("default.shop", [{"folder": "abc"}], True),
    ],
)
def test_warning_requires_a_version_other_than_the_sample(
    tmp_path: Path, fleet: str, specs: list[dict[str, str]], warns: bool
) -> None:
    versions = [{"number": number, "spec": spec} for number, spec in enumerate(specs, 1)]
    with claim_state(tmp_path, "default", "127.0.0.1", 80, None) as location:
        location.get_file("default._plan").write_text("{}")
        location.get_file(fleet).write_text(json.dumps({"format": 2, "versions": versions}))
    with capture_logs() as records:
        start(tmp_path, 81)
    assert bool(records) is warns


def store_data(folder, port, config=None):
    """Start and stop a load balancer whose service has a persistent file, and return its state file."""
    with claim_state(folder, "default", "127.0.0.1", port, config, fresh=True) as location:
        (file := location.get_file("default.shop")).touch()
    write_files(file.with_suffix(".folders") / PERSISTENT_DIRECTORY, {"orders.json": "[]"})
    return file


def find_shop(folder, port, config=None, **options):
    with claim_state(folder, "default", "127.0.0.1", port, config, **options) as location:
        return location.get_file("default.shop")


@pytest.mark.parametrize("has_run_before", [False, True])
@pytest.mark.parametrize("has_config", [False, True])
def test_empty_start_is_refused_until_the_data_is_moved(tmp_path, has_run_before, has_config):
    if has_run_before:
        find_shop(tmp_path, 79).write_text(json.dumps({"format": 2, "versions": []}))
    (config := tmp_path / "lb.toml").touch()
    store_data(tmp_path, 80)
    wanted = store_data(tmp_path, 81, config if has_config else None)

    for _ in range(2):  # A supervisor starts the load balancer again.
        with pytest.raises(BackendError, match=r"--port 80` and with `.*--port 81`; start") as refusal:
            find_shop(tmp_path, 79)
    command = str(refusal.value).partition("--port 81` here, run: ")[2]
    assert (f"--config {config}" in str(refusal.value), not command) == (has_config, has_config)

    subprocess.run(["sh", "-c", command], check=True)
    assert [find_shop(tmp_path, 79, config if has_config else None) for _ in range(2)] == [wanted, wanted]


def test_a_separate_server_starts_beside_the_data(tmp_path):
    write_files(tmp_path, {"a.toml": "", "b.toml": ""})
    shop = store_data(tmp_path, 80, tmp_path / "a.toml")

    with claim_state(tmp_path, "default", "127.0.0.1", 80, tmp_path / "a.toml"):
        own = start(tmp_path, 81)
    with claim_state(tmp_path, "other", "127.0.0.1", 82, None):
        pass
    assert start(tmp_path, 81) == own
    assert find_shop(tmp_path, 83, tmp_path / "b.toml") != shop
    assert find_shop(tmp_path, 84, fresh=True) != shop
    assert find_shop(tmp_path, 84, slot="127.0.0.1-84") != shop  # A hot restart.


def test_another_file_gets_the_data_only_once_the_earlier_file_is_gone(tmp_path):
    write_files(tmp_path, {"shop.toml": "", "blog.toml": ""})
    shop = store_data(tmp_path, 80, tmp_path / "shop.toml")

    for fresh in (False, True):
        with pytest.raises(BackendError, match=r"belongs to the services of \S+/shop\.toml;"):
            find_shop(tmp_path, 80, tmp_path / "blog.toml", fresh=fresh)

    (tmp_path / "shop.toml").rename(tmp_path / "shop.old")
    assert find_shop(tmp_path, 80, tmp_path / "blog.toml") == shop


def test_a_link_to_the_same_file_or_a_later_release_keeps_the_data(tmp_path):
    write_files(tmp_path, {"1/lb.toml": "", "2/lb.toml": ""})
    shop = store_data(tmp_path, 80, tmp_path / "1/lb.toml")

    for release in ("1", "2"):
        (tmp_path / "current").unlink(missing_ok=True)
        (tmp_path / "current").symlink_to(release)
        assert find_shop(tmp_path, 80, tmp_path / "current/lb.toml") == shop
    assert find_shop(tmp_path, 80, tmp_path / "1/lb.toml", slot="127.0.0.1-80") == shop  # A hot restart.
    assert find_shop(tmp_path, 80) == shop


def test_a_refused_start_leaves_the_state_to_its_owner(tmp_path):
    write_files(tmp_path, {"shop.toml": "", "blog.toml": ""})
    with claim_state(tmp_path, "default", "127.0.0.1", 80, tmp_path / "shop.toml") as location:
        shop = location.get_file("default.shop")

    with (
        pytest.raises(BackendError, match="the options are refused"),
        claim_state(tmp_path, "default", "127.0.0.1", 80, tmp_path / "blog.toml"),
    ):
        raise BackendError("the options are refused")

    assert find_shop(tmp_path, 81, tmp_path / "blog.toml") != shop
    assert find_shop(tmp_path, 82, tmp_path / "shop.toml") == shop
