"""A sample service is told about the state that it saved before it had a fleet of its own."""

import re
import tomllib
from contextlib import nullcontext
from pathlib import Path

import pytest

from loadbalancer.backends.process.state_storage import FileStorage
from loadbalancer.migrations.sample_fleets import get_former_fleet
from loadbalancer.platform.state.service_list import DesiredServiceList, LoadedConfig, ServiceEntry
from loadbalancer.samples.former_fleet import find_former_fleet
from tests.support.releases import ROOT


def configure(service: str, **options: object) -> LoadedConfig:
    entry = ServiceEntry(name="default", options={"command": f"python -m server {service}", **options})
    return LoadedConfig(services=(entry,))


async def find_name(folder: Path, fleet: str, loaded: LoadedConfig) -> str | None:
    former = await find_former_fleet(fleet, loaded, lambda name: nullcontext(FileStorage(folder / name)))
    return former.name if former else None


@pytest.mark.parametrize(
    ("fleet", "former"), [("likes", "default"), ("my-clone-likes", "my-clone"), ("a-bookings-sqlite", "a")]
)
async def test_finds_only_the_state_of_the_same_service(tmp_path: Path, fleet: str, former: str) -> None:
    assert await find_name(tmp_path, fleet, configure("likes")) is None

    (tmp_path / former).write_text(DesiredServiceList(given=configure("likes", replicas=5)).serialize())
    assert await find_name(tmp_path, fleet, configure("likes")) == former
    assert await find_name(tmp_path, fleet, configure("ratings")) is None
    assert await find_name(tmp_path, "shop", configure("likes")) is None


async def test_finds_ratings_from_before_the_bundled_films(tmp_path):
    (tmp_path / "default").write_text(DesiredServiceList(given=configure("ratings")).serialize())
    command = tomllib.loads((ROOT / "server/ratings/fleet.toml").read_text())["command"]

    assert await find_name(tmp_path, "ratings", configure("ratings", command=command)) == "default"
    assert await find_name(tmp_path, "ratings", configure("ratings", env=["SAMPLE_FILMS=on"])) == "default"
    assert await find_name(tmp_path, "ratings", configure("ratings", env=["RATINGS_FILE=a"])) is None


async def test_damaged_state_of_the_former_fleet_is_no_error(tmp_path: Path) -> None:
    (tmp_path / "default").write_text("{")
    assert await find_name(tmp_path, "likes", configure("likes")) is None


def test_every_sample_has_a_fleet_of_its_own() -> None:
    fleets = [tomllib.loads(file.read_text())["fleet"] for file in ROOT.glob("server/*/fleet.toml")]
    for file in ROOT.glob("server/*/*.env"):
        (suffix,) = re.findall(r"^FLEET_SUFFIX=(.+)$", file.read_text(), re.MULTILINE)
        fleets.append(f"project{suffix}")

    assert len(set(fleets)) == len(fleets)
    # No release had the coursework preset before it had a fleet.
    assert {fleet for fleet in fleets if not get_former_fleet(fleet)} == {"coursework", "project-coursework"}
